"""``trioraft completion``: shell completion scripts."""

from __future__ import annotations

import argparse
import sys

from .._errors import ConfigError
from ._output import EXIT_OK


def run(options: argparse.Namespace) -> int:
    """Print the shell code for ``eval "$(trioraft completion bash)"``."""
    try:
        from argcomplete.shell_integration import shellcode
    except ImportError:
        text = "completion needs argcomplete: pip install 'trioraft[completion]'"
        raise ConfigError(text) from None
    sys.stdout.write(shellcode(["trioraft"], shell=options.shell) + "\n")
    return EXIT_OK
