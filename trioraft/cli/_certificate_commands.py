"""``trioraft certificates``. Unlike `_certificates`, this module needs no extra."""

from __future__ import annotations

import argparse

from .._errors import ConfigError


def run(options: argparse.Namespace) -> int:
    try:
        from . import _certificates
    except ModuleNotFoundError as error:
        raise ConfigError(
            "this command needs the package cryptography: pip install 'trioraft[certificates]'"
        ) from error
    return _certificates.run(options)
