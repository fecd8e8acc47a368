"""The README and the quickstart work as printed."""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from examples.launcher.ports import free_ports, is_free

ROOT = Path(__file__).parent.parent
README = (ROOT / "README.md").read_text()


@pytest.mark.processes
@pytest.mark.parametrize("page", ["README.md", "docs/quickstart.md"])
def test_the_programs_run_as_printed(page, tmp_path):
    text = (ROOT / page).read_text()
    ports = dict(zip(("5001", "5002", "5003"), map(str, free_ports(3)), strict=True))
    text = re.sub(r"(?<=127.0.0.1:)\d+", lambda found: ports[found[0]], text)
    for name, code in re.findall(
        r"Save this as `(\w+\.py)`.*?```python\n(.*?)```", text, re.DOTALL
    ):
        (tmp_path / name).write_text(code)
    clients = re.findall(r"```python\n([^`]*)```\n\n```text\n([^`]*)```", text)

    def start(*words):
        process = subprocess.Popen(
            [sys.executable, "-W", "error", *words],
            stdout=subprocess.PIPE,
            text=True,
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
        )
        ending.enter_context(process)
        ending.callback(process.kill)
        return process

    def run(*words):
        process = start(*words)
        return process.communicate(timeout=60)[0], process.returncode

    with ExitStack() as ending:
        nodes = [start("node.py", number) for number in ("1", "2", "3")]
        for process, port in zip(nodes, ports.values(), strict=True):
            while is_free(int(port)) and process.poll() is None:
                time.sleep(0.05)
        for code, output in clients:
            assert run("-c", code) == (output, 0)
        nodes[1].kill()
        nodes[1].wait()
        code, before = clients[0]
        after, status = run("-c", code)
        assert status == 0
        assert after == {"5\n": "10\n"}.get(before, "ticket 3 of 100; 97 left\n")
        for command in re.findall(r"^trioraft (.*)", text, re.MULTILINE):
            assert "demo" in run("-m", "trioraft", *command.split())[0]


def nox_sessions() -> set[str]:
    tree = ast.parse((ROOT / "noxfile.py").read_text())
    return {
        node.name
        for node in tree.body
        if isinstance(node, ast.FunctionDef)
        and any(ast.unparse(line).startswith("nox.session") for line in node.decorator_list)
    }


def test_commands_exist_as_nox_sessions() -> None:
    commands = set(re.findall(r"nox -s (\w+)", README))
    assert {"tests", "cluster"} <= commands
    assert commands <= nox_sessions()


@pytest.mark.parametrize(
    "session", ["tests", "sim", "lint", "typing", "docs", "bench", "cluster", "build"]
)
def test_required_nox_session_exists(session: str) -> None:
    assert session in nox_sessions()


def test_link_targets_exist() -> None:
    targets = [
        target for target in re.findall(r"\]\(([^)#]+)(?:#[^)]*)?\)", README) if "://" not in target
    ]
    assert targets
    assert [target for target in targets if not (ROOT / target).is_file()] == []
