"""Defaults and constants that both the commands and their parsers use."""

from __future__ import annotations

from typing import Final

TIMEOUT: Final = 15.0
"""The default timeout, in seconds. It covers several elections."""

OPERATION_TIMEOUT: Final = 600.0

BACKUP_TIMEOUT: Final = 20.0

DEFAULT_MAP: Final = "kv"

DEFAULT_LOCKS: Final = "locks"

TOKEN_VARIABLE: Final = "TRIORAFT_FENCING_TOKEN"  # noqa: S105  # the name of a variable

EXIT_LOST, EXIT_BUSY, EXIT_FAILED = 123, 124, 125
"""Like `timeout` and `env`, this command keeps its own exit codes apart from the usual ones."""

NODES_DEFAULT: Final = 3
NODES_MAX: Final = 9

NO_QUOTA: Final = "none"
