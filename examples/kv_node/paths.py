"""Parsing of path arguments."""

from __future__ import annotations

import argparse
from pathlib import Path


def typed_path(text: str) -> Path:
    """Read a path and expand ``~``, which a shell leaves alone in ``--data-dir=~/data``."""
    if not text:  # usually an unset shell variable; `Path` would read it as "."
        raise argparse.ArgumentTypeError("the path is empty")
    if not text.startswith("~"):
        path = Path(text)
        return path.absolute() if str(path).startswith("~") else path  # keep "./~" literal
    try:
        return Path(text).expanduser()
    except RuntimeError:
        raise argparse.ArgumentTypeError(f"the home directory in {text!r} is unknown") from None
