"""Checks that the wheel is complete. Run it in an environment with only the wheel installed."""

from __future__ import annotations

import importlib
import importlib.metadata
import json
import os
import pkgutil
import re
import subprocess
import sys
import tempfile
import urllib.request
from pathlib import Path

import trioraft

SOURCES = Path(__file__).resolve().parent.parent
OPTIONAL_MODULES = (
    "cli._certificates", "cli._pem", "group._tracing", "testing.plugin", "transport.quic",
)  # fmt: skip
"""Modules that need an extra, or pytest."""
DEPENDENCIES = {
    "trio", "trio-util", "attrs", "outcome", "cbor2", "caio", "h11", "prometheus-client", "msgspec",
    "tzdata",
}  # fmt: skip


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
    """Run the README's cluster, shell commands and client. Return their output."""
    readme = importlib.metadata.metadata("trioraft").get_payload()
    shop, client = re.findall(r"^```python\n(.*?)^```", readme, re.MULTILINE | re.DOTALL)
    (arguments,) = re.findall(r"^trioraft (dev .*)", readme, re.MULTILINE)
    script = str(Path(sys.executable).with_name("trioraft"))
    commands = [
        [script, *line.split()] for line in re.findall(r"^\$ trioraft (.*)", readme, re.MULTILINE)
    ]
    with tempfile.TemporaryDirectory() as place:
        Path(place, "shop.py").write_text(shop)
        inherited = {name: value for name, value in os.environ.items() if name in ("PATH", "LANG")}
        options = {"cwd": place, "env": inherited | {"HOME": place}, "text": True}
        start = [script, *arguments.split(), "--json", "--port=0"]
        with subprocess.Popen(start, stdout=subprocess.PIPE, **options) as dev:
            try:
                ready = dev.stdout.readline()
                check(bool(ready), "`trioraft dev` did not start")
                page = json.loads(ready)["nodes"][0]["page"]
                for path in ("", "metrics"):
                    urllib.request.urlopen(page + path, timeout=60).close()
                return [
                    subprocess.check_output(command, timeout=60, **options)
                    for command in [*commands, [sys.executable, "-c", client]]
                ]
            finally:
                dev.terminate()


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
    check(run_readme() == ["OK\n", "hello\n", "Decimal('19.90')\n"], "the README's output differs")
    print(
        f"trioraft {importlib.metadata.version('trioraft')} works from {package} with"
        f" {', '.join(sorted(DEPENDENCIES))}"
    )


main()
