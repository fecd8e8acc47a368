"""Runs a node from a configuration: ``trioraft serve``, and programs that embed the same node.

Loading, in the order in which a value travels:

- `_keys` and `_tables` list the keys. Each is also a variable and a flag.
- `_file` and `_sources` find the raw values, each with its place.
- `_values` parses them, `_placeholders` checks them, and `_objects` imports the classes.
- `_config` builds the library's config objects, and checks them together.

Running:

- `_node` opens the manager and the HTTP server. It changes nothing that is process-wide.
- `_process` owns the process: signals, limits, the garbage collector, `_logs` and `_systemd`.

Every error about a setting names the place that set it: a file and line, a variable or a flag.
"""

import typing as _typing

from .. import _lazy

# NB: `bool` makes mypy treat these as ordinary imports, and so check them before `bridge`, which
# needs the type of `open_node`.
if bool(_typing.TYPE_CHECKING):
    from ._config import NodeConfig as NodeConfig, load_config as load_config, resolve as resolve
    from ._keys import TOP_KEYS as TOP_KEYS
    from ._node import check_files as check_files, open_node as open_node
    from ._objects import BUILTINS as BUILTINS, import_objects as import_objects
    from ._process import run_node as run_node
    from ._settings import Setting as Setting
    from ._sources import Override as Override, nearest_key as nearest_key
    from ._values import duration as duration, or_off as or_off, size as size

# The CLI's parser needs `TOP_KEYS` and `_values`, and must not load a node for them.
_lazy.export(
    globals(),
    {
        "._config": "NodeConfig load_config resolve",
        "._keys": "TOP_KEYS",
        "._node": "check_files open_node",
        "._objects": "BUILTINS import_objects",
        "._process": "run_node",
        "._settings": "Setting",
        "._sources": "Override nearest_key",
        "._values": "duration or_off size",
    },
)
