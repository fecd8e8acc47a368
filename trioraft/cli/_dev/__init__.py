"""``trioraft dev``: a local cluster of ``trioraft serve`` processes."""

from ._command import add_commands as add_commands
