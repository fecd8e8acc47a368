"""Creates the certificates of a local cluster."""

from __future__ import annotations

import io
from contextlib import redirect_stdout
from pathlib import Path


def make_certificates(directory: Path, cluster_id: str, nodes: int) -> Path:
    """Create a CA, and a certificate in ``node-N`` for each node, unless `directory` exists."""
    from trioraft.cli import main as trioraft  # slow to import, and most runs have no TLS

    commands = [
        ["init", "--cluster", cluster_id],
        *(["add-node", "--node", str(number)] for number in range(1, nodes + 1)),
    ]
    with redirect_stdout(io.StringIO()):
        for name, *options in () if directory.exists() else commands:
            if trioraft(["certificates", name, str(directory), *options]):
                raise SystemExit("error: could not create certificates")
    return directory
