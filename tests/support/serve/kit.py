"""Configuration files for tests."""

from __future__ import annotations

from pathlib import Path

import pytest

from trioraft import ConfigError
from trioraft.serve import load_config

MINIMAL = """\
cluster_id = "test"
node_id = 1
data_dir = "data"
nodes = { 1 = "127.0.0.1:5001" }
"""
"""Four lines, so that added ones start at line 5."""

ALONE = MINIMAL + 'listen = "127.0.0.1:0"\n'
"""A cluster of one node that can run."""

SHOP = """\
import trioraft

class Shop(trioraft.Replicated):
    def __init__(self):
        self.sold = 0

    @trioraft.command
    def sell(self):
        self.sold += 1
        return self.sold
"""


def write(text, name="node.toml"):
    path = Path(name).absolute()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(text.encode() if isinstance(text, str) else text)
    return path


def load(more="", overrides=None, **variables):
    """Load the minimal file plus `more`. Variables are given without their prefix."""
    environ = {f"TRIORAFT_{name}": value for name, value in variables.items()}
    return load_config(write(MINIMAL + more), overrides=overrides, environ=environ)


def rejection(function, *args, **kwargs):
    """Return the message of the `ConfigError`, with paths relative to the working directory."""
    with pytest.raises(ConfigError) as caught:
        function(*args, **kwargs)
    return str(caught.value).replace(f"{Path.cwd()}/", "")
