"""The PySyncObj migration guide covers its whole public API, and the ported program behaves like
the original.
"""

from __future__ import annotations

import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from launcher.ports import free_ports

from tests.support import ROOT, progress

PAGE = (ROOT / "docs" / "pysyncobj.md").read_text()
NOT_FOR_USERS = {"conf", "encryptor"}


def public(thing: Any) -> set[str]:
    return {name for name in dir(thing) if not name.startswith("_")}


def test_the_page_covers_the_public_api_of_pysyncobj() -> None:
    pysyncobj = pytest.importorskip("pysyncobj")
    batteries = pytest.importorskip("pysyncobj.batteries")
    names = public(pysyncobj.SyncObj) - NOT_FOR_USERS
    names |= vars(pysyncobj.SyncObjConf()).keys() | public(pysyncobj.FAIL_REASON)
    names |= {name for name in public(batteries) if name.startswith("Repl")}
    names |= {"replicated", "replicated_sync", "SyncObj", "SyncObjConsumer", "SyncObjException"}
    told = set(re.findall(r"\w+", " ".join(re.findall(r"`([^`\n]+)`", PAGE))))
    assert len(names) > 70
    assert names - told == set()


@pytest.mark.processes
@pytest.mark.parametrize("program", ["stock.py", "stock_pysyncobj.py"])
def test_the_program_does_the_same_before_and_after(program: str, tmp_path: Path) -> None:
    is_after = program == "stock.py"
    if not is_after:
        pytest.importorskip("pysyncobj")
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    with ExitStack() as ending:
        nodes = []
        for number, own in enumerate(addresses, 1):
            others = [address for address in addresses if address != own]
            words = [str(number), *addresses] if is_after else [own, *others]
            node = subprocess.Popen(
                [sys.executable, str(ROOT / "examples" / program), *words],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                cwd=tmp_path,
            )
            ending.enter_context(node)
            ending.callback(node.kill)
            nodes.append(node)
        answers = []
        for node, line in zip(nodes, ("apples 5", "apples -2", "pears 1"), strict=True):
            assert node.stdin is not None
            assert node.stdout is not None
            print(line, file=node.stdin, flush=True)
            answers.append(progress.read_line(node))
        assert answers == ["apples 5\n", "apples 3\n", "pears 1\n"]
