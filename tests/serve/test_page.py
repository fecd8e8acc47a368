"""The top of docs/configuration.md is true."""

from __future__ import annotations

import re
import shlex

import pytest
import trio

import trioraft
from tests.support.cli.kit import run
from tests.support.pages import PAGES, blocks
from tests.support.serve.kit import ALONE, MINIMAL, SHOP, load, write
from trioraft.serve._keys import TOP_KEYS
from trioraft.serve._tables import TABLES

PAGE = "configuration.md"


def rows(heading):
    """Return the rows of the tables in a section that start with code, without the backticks."""
    section = PAGES[PAGE].read_text().partition(f"### {heading}\n")[2].partition("\n#")[0]
    lines = re.findall(r"^\| (`.*) \|$", section, re.MULTILINE)
    return [line.replace("`", "").split(" | ") for line in lines]


def test_every_key_and_table_is_listed():
    expected = [*(key.name for key in TOP_KEYS), *(f"[{table}]" for table in TABLES)]
    assert [row[0] for row in rows("Keys")] == expected


def test_the_documented_defaults_change_nothing():
    given = [f"{row[0]} = {row[1]}" for row in rows("Keys") if re.match('"|false', row[1])]
    assert len(given) >= 5
    assert load("\n".join(given)) == load()


def test_the_example_file_loads():
    write(SHOP, "shop.py")
    [block] = blocks(PAGE, "toml")
    config = trioraft.load_config(write(block.code), overrides={"node_id": 2})
    assert (config.server.bind_addr, config.tls.key.parent.name) == ("10.0.0.2:5001", "node-2")
    assert (config.placement.objects[-1].__name__, config.placement.replace_after) == ("Shop", 1800)


def test_file_variable_and_flag_mean_the_same(monkeypatch, tmp_path):
    def values(*arguments):
        ran = run("serve", "--check", "--json", *arguments)
        return [each["value"] for each in ran.document["settings"]]

    table = rows("Variables and flags")
    table = [[cell.replace("/data", f"{tmp_path}/d") for cell in row] for row in table]
    base = write(MINIMAL.partition("data_dir")[0], "base.toml")
    in_file = values(write(base.read_text() + "\n".join(row[0] for row in table)))
    assert values(base, *(word for row in table for word in shlex.split(row[2]))) == in_file
    for row in table:
        monkeypatch.setenv(*row[1].split("=", 1))
    assert values(base) == in_file


def test_the_rights_of_the_cli_page_load():
    [block] = blocks("cli.md", "toml")
    assert load(f'tls_dir = "tls"\n{block.code}').clients == {
        "ops": trioraft.Rights({"read", "operate"}),
        "shop": trioraft.Rights({"command", "query"}, groups={"orders", "kv"}),
        "lost-laptop": trioraft.Rights(()),
    }


@pytest.mark.real
async def test_a_program_runs_a_node_from_the_file():
    config = trioraft.load_config(write(ALONE), overrides={"node_id": 1})
    with trio.fail_after(60):
        async with trioraft.open_node(config) as manager:
            assert await manager.list_groups() == []
