"""Typed values, which feature level 2 added, against the code of earlier releases."""

from __future__ import annotations

import tempfile
from uuid import UUID, uuid4

import pytest

import trioraft
from tests.support import ROOT
from tests.support.compat.releases import RELEASES, run
from tests.support.compat.rolling import Node
from tests.support.progress import fail_if_stalled
from trioraft.replicated import call_by_name

from .programs.orders import DATABASE

LEVEL_1 = "6a3c227"
"""A commit at feature level 1."""

EARLIER = [LEVEL_1, pytest.param("39edcf2", marks=pytest.mark.slow), *RELEASES[2:]]

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("commit", EARLIER)
def test_plain_values_keep_their_bytes_whatever_the_annotations_say(release, commit):
    assert run(ROOT, "annotated", "bytes") == run(release(commit), "annotated", "bytes")


@pytest.mark.parametrize("commit", EARLIER)
def test_typed_values_join_the_plain_ones_of_an_old_log_and_snapshot(release, commit, tmp_path):
    old = run(release(commit), "annotated", "plain", tmp_path)
    assert old == "[{'total': '1.10'}, ('a', 1.0)]"
    mixed = old[:-1] + ", Order(total=Decimal('2.50'))" * 2 + "]"
    assert run(ROOT, "annotated", "typed", tmp_path) == mixed
    assert run(ROOT, "annotated", "read", tmp_path) == mixed


class Orders(trioraft.Replicated):
    @trioraft.command
    def place(self, name: UUID, customer: int) -> int: ...


@pytest.mark.slow
@pytest.mark.parametrize("commit", [LEVEL_1, "39edcf2"])
async def test_a_typed_call_through_an_old_node_is_rejected(release, commit):
    checkout = release(commit)
    with tempfile.TemporaryDirectory(prefix="trioraft-") as base, fail_if_stalled():
        address = f"unix:{base}/socket"
        node = Node([1, f"{base}/1", address])
        await node.start(checkout)
        try:
            await node.report()
            async with trioraft.connect([address], cluster_id="upgrade") as cluster:
                orders = cluster.open(DATABASE, Orders)
                with pytest.raises(trioraft.VersionError, match="needs feature level 2"):
                    await orders.place(uuid4(), 1)
                with pytest.raises(trioraft.VersionError, match="cannot call a method by its name"):
                    await call_by_name(orders, "place", ["a", 1], {})
                assert await orders.place("plain", 1) == 1
        finally:
            await node.stop()
