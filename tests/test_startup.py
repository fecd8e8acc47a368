"""Programs and commands load only the code that they use, in any order and from any thread."""

from __future__ import annotations

import argparse
import inspect
import pkgutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.dev_cluster import Terminal, open_terminal
from trioraft.cli._main import _parser

processes = pytest.mark.processes

NODE_CODE = {f"trioraft.{name}" for name in ("storage", "manager", "web", "testing")}

CLIENT = """
import sys
import trio
import trioraft

async def use_cluster(name):
    async with trioraft.connect() as cluster:
        queue = await cluster.create_group(name, trioraft.objects.Queue, replicas=1)
        await queue.put("job")
        assert isinstance((await cluster.list_groups())[0], trioraft.PlacedGroup)
        async with cluster.open("locks", trioraft.objects.Lock).hold("key"):
            await cluster.open("kv", trioraft.objects.Map).put("key", name)

trio.run(use_cluster, "trio")
with trioraft.blocking.connect() as cluster, trioraft.blocking.timeout(60):
    assert cluster.open("kv", trioraft.objects.Map).get("key") == "trio"
assert "asyncio" not in sys.modules

import asyncio
asyncio.run(use_cluster("asyncio"))
print(*sys.modules)
"""

COMMANDS = """
import shlex, sys
from trioraft.cli import main

for line in sys.argv[1:]:
    assert main(shlex.split(line)) == 0, line
print(*sys.modules)
"""

WITHOUT_TRIO = """
import runpy, sys
sys.modules["trio"] = None  # importing it raises
runpy.run_module("trioraft", run_name="__main__")
"""

AFRESH = """
import importlib, sys

def afresh():
    for name in [name for name in sys.modules if name.partition(".")[0] == "trioraft"]:
        del sys.modules[name]
    return importlib.import_module("trioraft")
"""


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    with open_terminal(tmp_path) as opened:
        yield opened


def loaded_by(terminal: Terminal, program: str, *arguments: str) -> set[str]:
    """Run a program whose last line of output lists `sys.modules`."""
    return set(terminal.run("-c", program, *arguments).splitlines()[-1].split())


@processes
def test_a_bare_import_loads_no_layer(terminal: Terminal) -> None:
    loaded = loaded_by(terminal, "import sys, trioraft; dir(trioraft); print(*sys.modules)")
    assert "trioraft._errors" in loaded
    assert [name for name in loaded if name.startswith("trioraft.") and "._" not in name] == []
    assert "trio" not in loaded


@processes
def test_clients_and_client_commands_load_no_code_of_a_node(terminal: Terminal) -> None:
    terminal.dev("--nodes=1")
    loaded = loaded_by(terminal, CLIENT)
    assert "trioraft.client" in loaded
    assert loaded & {*NODE_CODE, "trioraft.serve", "sqlite3"} == set()

    lines = [
        *("put key value --ttl 1h", "get key", "scan", "call kv count", "delete key"),
        *(f"lock key -- {sys.executable} -S -c pass", "status", "list-groups", "members kv"),
        *("create-group jobs Queue --replicas 1", "quota jobs 1MB", "plan", "in-doubt", "admit"),
        *("dead-letters", "dead-letters kv"),
    ]
    loaded = loaded_by(terminal, COMMANDS, *lines)
    assert "trioraft.client" in loaded
    assert loaded & NODE_CODE == set()


@processes
def test_a_node_loads_all_that_it_may_need_before_it_starts(terminal: Terminal) -> None:
    """An import would block the event loop of a running node."""
    program = """
import sys, trioraft
trioraft.open_manager
before = set(sys.modules)
from trioraft import *
from trioraft.objects import *
from trioraft.blocking import *
print("new:", *set(sys.modules) - before)
"""
    # These two only wrap functions.
    assert loaded_by(terminal, program) <= {"new:", "trioraft.blocking", "trioraft.bridge._client"}


@processes
@pytest.mark.parametrize(
    "words, shown", [("--version", "feature level"), ("--help", "backup"), ("put --help", "--ttl")]
)
def test_the_version_and_the_help_need_no_trio(terminal: Terminal, words: str, shown: str) -> None:
    assert shown in terminal.run("-c", WITHOUT_TRIO, *words.split())


@processes
def test_shell_completion_needs_no_trio(terminal: Terminal) -> None:
    line, completions = "trioraft serve --log-level info --data", terminal.directory / "completions"
    terminal.environment |= {
        "_ARGCOMPLETE": "1",
        "_ARGCOMPLETE_STDOUT_FILENAME": str(completions),
        "COMP_LINE": line,
        "COMP_POINT": str(len(line)),
    }
    terminal.run("-c", WITHOUT_TRIO)
    assert completions.read_text().strip() == "--data-dir"


def commands_below(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for command in action.choices.values():
                yield from [*commands_below(command)] or [command]


def test_every_command_names_a_function_that_exists() -> None:
    commands = [*commands_below(_parser())]
    assert len(commands) >= 40
    for command in commands:
        run = pkgutil.resolve_name(f"trioraft.cli.{command.get_default('run')}")
        assert [*inspect.signature(run).parameters] == ["options"], command.prog


@processes
@pytest.mark.slow
def test_any_subpackage_can_be_the_first_to_be_used(terminal: Terminal) -> None:
    program = """
import operator
for name in sys.argv[1:]:
    module = operator.attrgetter(name)(afresh())
    assert module is sys.modules[f"trioraft.{name}"]
    exec(f"from trioraft.{name} import *", {})
"""
    terminal.run(
        "-c",
        AFRESH + program,
        *("blocking", "bridge", "cli", "client", "core", "group.snapshots", "manager.admin"),
        *("manager.courier", "manager.placement", "objects", "observe", "replicated.exchange"),
        *("serve", "sessions", "storage", "testing.cluster", "transport", "web", "wire"),
    )


@processes
def test_threads_can_use_different_names_for_the_first_time_at_once(terminal: Terminal) -> None:
    program = """
import operator, threading
from concurrent.futures import ThreadPoolExecutor

def use(name):
    together.wait()
    return operator.attrgetter(name)(trioraft)

sys.setswitchinterval(1e-4)
together = threading.Barrier(len(sys.argv) - 1)
for names in (sys.argv[1:], sys.argv[:0:-1]):
    trioraft = afresh()
    with ThreadPoolExecutor(len(names)) as pool:
        values = list(pool.map(use, names))
    assert values == [operator.attrgetter(name)(trioraft) for name in names]
"""
    terminal.run(
        "-c",
        AFRESH + program,
        *("connect", "blocking.connect", "open_http", "blocking.open_node", "load_config", "Role"),
        *("objects.Map", "objects.ReplicatedDatabase", "Replicated", "storage.inspect_directory"),
        *("RaftGroup", "MultiRaftConfig", "web.open_http", "serve.TOP_KEYS", "TlsConfig"),
    )


@processes
def test_a_child_that_is_forked_during_the_first_use_of_a_name_can_use_it(
    terminal: Terminal,
) -> None:
    program = """
import faulthandler, os, sys, threading, warnings
import trioraft

warnings.simplefilter("ignore")  # forking with threads
reached = threading.Event()
sys.addaudithook(lambda event, data: event == "import" and data[0] == "trio" and reached.set())
thread = threading.Thread(target=lambda: trioraft.connect)
thread.start()
reached.wait()
if not (child := os.fork()):
    faulthandler.dump_traceback_later(30, exit=True)
    os._exit(0 if callable(trioraft.connect) and callable(trioraft.objects.Map) else 1)
thread.join()
assert os.waitpid(child, 0) == (child, 0)
"""
    terminal.run("-c", program)
