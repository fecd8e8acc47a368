"""The version of trioraft. It is read at import, because an upgrade replaces the package's metadata
while the old code is still running.
"""

from __future__ import annotations

from importlib import metadata

try:
    RELEASE = metadata.version("trioraft")
except metadata.PackageNotFoundError:  # a checkout that is not installed
    RELEASE = "unknown"
