"""Collects the targets, and sets up the files and servers that they need."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from . import files, formats, objects, servers, text
from .runner import Target


@asynccontextmanager
async def open_targets() -> AsyncIterator[dict[str, Target]]:
    with tempfile.TemporaryDirectory() as name:
        local = formats.TARGETS | objects.TARGETS | text.targets(Path(name))
        async with servers.open_targets() as served:
            yield local | files.targets(Path(name)) | served
