"""The arguments and help texts of all commands, with one module per task.

`_parts` has the building blocks that they share.

Every run builds all parsers, also for ``--help`` and shell completion. So they load neither Trio
nor a command: `_main` imports the function of the one that was chosen.
"""

from typing import Final

from . import _data, _groups, _monitoring, _nodes, _repair, _running, _setup
from ._parts import EXIT_CODES_HELP as EXIT_CODES_HELP, Commands as Commands

TASKS: Final = {
    "run nodes": _running,
    "use replicated objects": _data,
    "monitor a cluster": _monitoring,
    "manage groups": _groups,
    "manage nodes": _nodes,
    "back up, check and repair": _repair,
    "set up": _setup,
}
"""The modules that have commands, by their heading in ``--help``."""
