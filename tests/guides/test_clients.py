"""`docs/clients.md` works as printed."""

import pytest
import trio

import trioraft
from tests.support.pages import ADDRESSES, blocks, nodes, run


@pytest.mark.processes
def test_the_page_runs_as_printed(reader):
    reader.follow("docs/clients.md")
    assert reader.compared == 4


def test_the_rights(tmp_path):
    (block,) = blocks("clients.md", "toml")
    path = tmp_path / "node.toml"
    path.write_text(block.code)
    node = {"cluster_id": "c", "node_id": 1, "nodes": {1: "127.0.0.1:1"}, "data_dir": "data"}
    assert trioraft.load_config(path, overrides=node, environ={}).clients == {
        "shop": trioraft.Rights({"command", "query"}, groups={"orders"}),
        "report": trioraft.Rights({"query"}),
    }


async def test_the_tail_reader_neither_skips_nor_repeats_after_a_reset():
    names = await run("clients.md", {"__name__": __name__}, only=slice(1))
    options = {
        "placement": trioraft.PlacementConfig(objects=[names["Party"]], directory=[1]),
        "group_config": trioraft.GroupConfig(keep_entries=0),
    }
    async with (
        nodes(**options) as (managers, network),
        trioraft.connect([ADDRESSES[1]], cluster_id="demo", network=network) as cluster,
    ):
        party = await cluster.create_group("party", names["Party"], replicas=1)
        group = managers[1].get_group((await managers[1].find_group("party")).id)

        async def invite(prefix):
            async with trio.open_nursery() as nursery:
                for number in range(50):
                    nursery.start_soon(party.invite, f"{prefix} {number}")

        async def invite_later():
            await trio.sleep(1)
            await invite("later")
            await party.invite("Di")

        await invite("compacted")
        await group.snapshot()
        await invite("overlap")
        assert (await party.listing())[0] > await group.read_barrier(), "no call was batched"
        added = []
        await run(
            "clients.md",
            names | {"cluster": cluster, "added": added, "print": (printed := []).extend},
            ("from party import Party", ""),
            ("guests.add(", "added.append(entry); guests.add("),
            beside=invite_later,
            only=slice(-1, None),
        )
        assert printed == sorted((await party.listing())[1])
        assert (len(printed), len(added)) == (151, 51)
