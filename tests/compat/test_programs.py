"""What a release offered to programs is still there, and takes the same calls."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import trioraft as tr
from tests.support import ROOT
from tests.support.compat.releases import RELEASES, run
from trioraft.core import Configuration, Durable, Terms

EXCEPTIONS = {
    "b8069af": {
        "RaftGroup.run",
        "MemoryTransport.arrive",
        "MemoryTransport.take_pieces",
        "MemoryTransport.send_install_snapshot",
        "MultiplexedTransport.send_install_snapshot",
        "TcpTransport.send_install_snapshot",
    }
}
"""docs/support.md gives the upgrade step for each. Later releases have none."""

MADE_BY_USERS = re.compile(
    r"(Config|Storage|Transport|Network|Server|Rights|Context|Id)$|^objects\."
)
"""Only the library calls the constructors of other classes."""


def accepts(old: list[Any], new: list[Any]) -> bool:
    """Whether the shortest call, and the longest ones by position and by keyword, still bind."""
    kind = inspect.Parameter
    signature = inspect.Signature(
        kind(name, how, default=None if optional else kind.empty) for name, how, optional in new
    )
    named = [each for each in old if each[1] not in (kind.VAR_POSITIONAL, kind.VAR_KEYWORD)]
    by_position = [name for name, how, _ in named if how < kind.VAR_POSITIONAL]
    required = [each for each in named if not each[2]]
    for given, last in ((required, kind.POSITIONAL_OR_KEYWORD), (named, kind.POSITIONAL_ONLY)):
        arguments = [name for name, how, _ in given if how <= last]
        arguments += [None] * any(how == kind.VAR_POSITIONAL == last + 1 for _, how, _ in old)
        try:
            signature.bind(*arguments, **{name: None for name, how, _ in given if how > last})
        except TypeError:
            return False
    now = [name for name, how, _ in new if how < kind.VAR_POSITIONAL]
    return now[: len(by_position)] == by_position[: len(now)]


def is_kept(name: str, old: Any, new: Any) -> bool:
    if new is None or old["async"] != new["async"] or not {*old["bases"]} <= {*new["bases"]}:
        return False
    is_class = name.rpartition(".")[2][0].isupper()
    if None in (old["parameters"], new["parameters"]) or (
        is_class and not MADE_BY_USERS.search(name)
    ):
        return True
    return accepts(old["parameters"], new["parameters"])


@pytest.mark.processes
@pytest.mark.parametrize("commit", RELEASES)
def test_names_and_options_are_kept(commit: str, release: Callable[[str], Path]) -> None:
    page = release(commit) / "docs/api.rst"
    old, new = (run(checkout, "surface", page) for checkout in (release(commit), ROOT))
    assert old["code"] != new["code"]
    assert len(old["names"]) > 300
    assert "trioraft fsck --json" in old["options"]
    broken = {
        name for name, was in old["names"].items() if not is_kept(name, was, new["names"].get(name))
    }
    assert broken == EXCEPTIONS.get(commit, set())
    assert {*old["options"]} - {*new["options"]} == set()


@pytest.mark.filterwarnings("ignore:Durable.* is deprecated")
def test_a_storage_may_describe_its_log_by_terms() -> None:
    history = ((0, Configuration.bootstrap({1})),)
    durable = Durable(terms=Terms(runs=[(1, 1), (3, 2)], last_index=4), configurations=history)
    assert (durable.outline.last, durable.outline.configurations) == (tr.EntryId(2, 4), history)
    assert (durable.terms.at(2), durable.configurations) == (1, history)


@pytest.mark.filterwarnings("ignore:Memory.* is deprecated")
async def test_the_old_members_of_a_memory_network() -> None:
    network = tr.MemoryNetwork(codec=False, queue_bytes_max=1 << 20)
    network.set_delay(0.5, source=2)
    assert (network.weather(2, 1).delay, network.weather(1, 2).delay) == (0.5, 0)
    transport = tr.MemoryTransport(network)
    async with tr.open_manager(
        node_id=1, cluster_id="c", storage=tr.MemoryStorage(), transport=transport
    ):
        transport.set_address(peer=2, address="two")
        transport.dial_soon(2)
        transport.wake()
        assert 2 in transport.statistics().peers
        assert network.reach(2, 1) is transport
        network.cut(1, 2)
        assert network.reach(2, 1) is None


def test_a_transport_with_the_old_signatures() -> None:
    with pytest.warns(FutureWarning, match="Old cannot send snapshots") as caught:

        class Old(tr.TcpTransport):
            def set_address(self, peer: int, address: str) -> None:
                self.last = peer, address

            async def send_install_snapshot(self, peer: int, data: bytes) -> None: ...

    assert caught[0].filename == __file__
    transport = Old()
    transport.set_address(2, "first:1", "fallback:1")
    assert transport.last == (2, "first:1")
