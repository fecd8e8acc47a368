"""Checks that the wheel is complete. Run it in an environment with only the wheel installed."""

from __future__ import annotations

import importlib
import importlib.metadata
import pkgutil
import re
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import trioraft

SOURCES = Path(__file__).resolve().parent.parent
OPTIONAL_MODULES = ("cli._certificates", "group._tracing", "testing.plugin")
"""Modules that need an extra, or pytest."""
DEPENDENCIES = {"trio", "trio-util", "attrs", "outcome", "cbor2", "caio"}


def check(claim: bool, text: str) -> None:
    if not claim:
        sys.exit(f"wheel check failed: {text}")


def required() -> set[str]:
    """Return the names of the wheel's dependencies, without extras."""
    texts = importlib.metadata.requires("trioraft") or []
    return {
        re.split(r"[^\w.-]", text)[0].lower().replace("_", "-")
        for text in texts
        if "extra ==" not in text
    }


def files_in(directory: Path) -> set[Path]:
    return {
        path.relative_to(directory)
        for path in directory.rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
    }


def run_readme() -> list[str]:
    """Run the README's three nodes and then its clients. Return the output of the clients."""
    readme = importlib.metadata.metadata("trioraft").get_payload()
    with ExitStack() as ending:
        probes = [ending.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        ports = [probe.getsockname()[1] for probe in probes]
    for number, port in enumerate(ports, 5001):
        readme = readme.replace(f"127.0.0.1:{number}", f"127.0.0.1:{port}")
    node, *clients = re.findall(r"^```python\n(.*?)^```", readme, re.MULTILINE | re.DOTALL)
    python = [sys.executable, "-I", "-c"]
    with ExitStack() as ending:
        place = ending.enter_context(tempfile.TemporaryDirectory())
        for number, port in enumerate(ports, 1):
            process = ending.enter_context(
                subprocess.Popen([*python, node, str(number)], cwd=place)
            )
            ending.callback(process.kill)
            while process.poll() is None and not answers(port):
                time.sleep(0.1)
        return [
            subprocess.run(
                [*python, client], stdout=subprocess.PIPE, text=True, timeout=60, check=True
            ).stdout
            for client in clients
        ]


def answers(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


def main() -> None:
    package = Path(trioraft.__file__).resolve().parent
    check(not package.is_relative_to(SOURCES / "trioraft"), f"{package} is the source tree")
    check(files_in(package) == files_in(SOURCES / "trioraft"), "its files differ from the sources")
    (plugin,) = importlib.metadata.distribution("trioraft").entry_points.select(group="pytest11")
    check((package.parent / f"{plugin.module}.py").is_file(), "the pytest plugin is missing")
    check(required() == DEPENDENCIES, f"it depends on {sorted(required())}")
    for module in pkgutil.walk_packages(trioraft.__path__, "trioraft."):
        if not module.name.endswith(("__main__", *OPTIONAL_MODULES)):
            importlib.import_module(module.name)
    files = {path.name for path in importlib.metadata.files("trioraft") or ()}
    check({"LICENSE-MIT", "LICENSE-APACHE"} <= files, "a licence text is missing")
    check(
        importlib.metadata.metadata("trioraft")["License-Expression"] == "MIT OR Apache-2.0",
        "the licence expression is wrong",
    )
    check(run_readme() == ["5\n", "10\n", "15\n"], "the README's output differs")
    print(
        f"trioraft {importlib.metadata.version('trioraft')} works from {package} with"
        f" {', '.join(sorted(DEPENDENCIES))}"
    )


main()
