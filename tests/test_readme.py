"""What the README shows works as printed."""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
import time
import tomllib
from contextlib import ExitStack
from pathlib import Path

import pytest

from examples.launcher.ports import free_ports, is_free

ROOT = Path(__file__).parent.parent
README = (ROOT / "README.md").read_text()


def blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", README, flags=re.MULTILINE | re.DOTALL)


def program(*words: str) -> str:
    """Return the one program that has all these words."""
    (found,) = (block for block in blocks("python") if all(word in block for word in words))
    return found


CLIENTS = (("import trio\n",), ("import asyncio\n",), ("trioraft.blocking",))


@pytest.mark.processes
def test_the_programs_run_as_printed(tmp_path: Path) -> None:
    ports = dict(zip(("5001", "5002", "5003"), map(str, free_ports(3)), strict=True))

    def save(name: str, text: str) -> str:
        text = re.sub(r"(?<=127.0.0.1:)\d+", lambda found: ports[found[0]], text)
        (tmp_path / name).write_text(text)
        return name

    def start(*words: str) -> subprocess.Popen[str]:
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

    node = save("node.py", program("open_manager"))
    with ExitStack() as ending:
        nodes = [start(node, number) for number in ("1", "2", "3")]
        for process, port in zip(nodes, ports.values(), strict=True):
            while is_free(int(port)) and process.poll() is None:
                time.sleep(0.05)
        printed = []
        for words in CLIENTS:
            client = start(save("client.py", program("connect(", *words)))
            printed.append(client.communicate(timeout=60)[0])
            assert client.returncode == 0
    assert printed == ["5\n", "10\n", "15\n"]
    assert "They print 5, 10 and 15" in README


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
def test_workshop_is_complete(session: str) -> None:
    assert session in nox_sessions()


def test_links_lead_somewhere() -> None:
    targets = [
        target for target in re.findall(r"\]\(([^)#]+)(?:#[^)]*)?\)", README) if "://" not in target
    ]
    assert targets
    assert [target for target in targets if not (ROOT / target).is_file()] == []


def test_programs_that_are_named_exist() -> None:
    programs = set(re.findall(r"examples/\w+\.py", README))
    assert programs
    assert [program for program in programs if not (ROOT / program).is_file()] == []


def test_dependencies_are_the_ones_told() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert [re.split(r"[><=]", text)[0] for text in project["dependencies"]] == [
        "trio",
        "trio-util",
        "attrs",
        "cbor2",
        "caio",
    ]
    assert "Needs trio, trio-util, attrs, cbor2 and caio (for io_uring), nothing else" in README
