"""The complete programs of `docs/clients.md` run as printed, against a node."""

from __future__ import annotations

import re
import sys
import types
from collections.abc import Iterator
from pathlib import Path

import pytest

import trioraft.blocking
from trioraft import MemoryStorage, RpcServerConfig, TcpTransport

ROOT = Path(__file__).parent.parent.parent
PAGE = (ROOT / "docs" / "clients.md").read_text()
FIRST, *PROGRAMS = re.findall(r"^```python\n(import .*?)^```", PAGE, flags=re.MULTILINE | re.DOTALL)


@pytest.fixture
def address(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The address of a node with a counter in group 7."""
    module = types.ModuleType("counter")
    exec(FIRST, vars(module))
    monkeypatch.setitem(sys.modules, "counter", module)
    with trioraft.blocking.open_manager(
        node_id=1,
        cluster_id="demo",
        storage=MemoryStorage(),
        transport=TcpTransport(),
        server=RpcServerConfig(bind_addr="127.0.0.1:0"),
        addresses={1: "127.0.0.1:1"},
    ) as node:
        node.add_group(7, module.Counter(), members={1})
        yield node.bound_addresses[0]


@pytest.mark.parametrize("number", range(len(PROGRAMS)))
def test_programs_run_as_printed(
    number: int, address: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    program = PROGRAMS[number]
    is_client = '["127.0.0.1:5001"]' in program
    program = program.replace('["127.0.0.1:5001"]', repr([address]))
    program = program.replace('bind_addr="127.0.0.1:5001"', 'bind_addr="127.0.0.1:0"')
    program = program.replace("127.0.0.1:8001", "127.0.0.1:0")
    program = program.replace('"raft-data"', repr(str(tmp_path / "raft-data")))
    names = {"__name__": "__main__"}
    exec(program, names)
    assert capsys.readouterr().out == ("5\n" if "print" in program else "")
    assert is_client or (tmp_path / "raft-data").exists()
    assert names.get("total", 5) == 5


def test_there_is_a_program_for_each_kind_of_use() -> None:
    ways = ["trioraft.connect", "blocking.connect", "trioraft.open_manager", "blocking.open_man"]
    assert [way for way in ways if not any(f"{way}" in program for program in PROGRAMS)] == []
