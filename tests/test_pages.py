"""The code in the documentation runs.

A page's code blocks run in order in one namespace, like an interactive session. Each page has a
test here that supplies the names it assumes, or a test in another file (`ELSEWHERE`). Examples with
prompts run as doctests. Shell commands are checked but not executed.
"""

from __future__ import annotations

import contextlib
import doctest
import re
import sqlite3
import tomllib
from pathlib import Path

import pytest
import yaml

import trioraft
from tests.support import ROOT
from tests.support.pages import DOCS, PAGES, blocks, commands, run
from tests.support.sources import nox_sessions
from trioraft.cli._main import _parser as make_parser
from trioraft.testing import LocalObject, StorageSuite, TransportSuite

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]

ELSEWHERE = {
    "README.md": "test_readme.py",
    "quickstart.md": "test_readme.py",
    "backup.md": "examples/test_recovery_drill.py",
    "configuration.md": "serve/test_page.py",
    "recipes.md": "examples/test_recipes.py",
    "testing.md": "testing/test_guide.py",
    "troubleshooting.md": "manager/admin/test_troubleshooting.py",
}
"""Pages whose code blocks are all run by another test file."""

NO_CODE = {"", "text", "toml"}
CODE = {"python", "pycon", "example", "sh", "console", "sql", "yaml"}


def pages_with(*kinds: str) -> list[str]:
    return [page for page in PAGES if blocks(page, *kinds)]


# --- programs -------------------------------------------------------------------------------------


async def test_index() -> None:
    names = await run("index.md", {"trioraft": trioraft})
    local = LocalObject(names["Tickets"]())
    assert sum(local.call(local.object.sell) for _ in range(110)) == 100


@pytest.mark.parametrize(
    ("page", "suite"),
    [("custom_storage.md", StorageSuite), ("custom_transport.md", TransportSuite)],
)
async def test_custom_storage_and_transport_pages(page: str, suite: type) -> None:
    """The hooks that these pages define exist in the contract suites."""
    names = {"TcpTransport": trioraft.TcpTransport, "config": trioraft.TcpTransportConfig()}
    names = await run(page, names)
    hooks = {name for name in vars(names["TestMine"]) if not name.startswith("_")}
    assert hooks - {"pytestmark"} <= set(dir(suite))


def test_each_page_has_a_test() -> None:
    here = {name.removeprefix("test_") + ".md" for name in globals() if name.startswith("test_")}
    here |= {f"{path.stem[5:]}.md" for path in (ROOT / "tests" / "guides").glob("test_*.py")}
    here |= {"custom_storage.md", "custom_transport.md"}
    assert set(pages_with("python")) - here - set(ELSEWHERE) == set(), "run these pages here"
    for page, test in ELSEWHERE.items():
        assert page in (ROOT / "tests" / test).read_text(), f"tests/{test} runs {page} no more"


# --- everything else ------------------------------------------------------------------------------


@pytest.mark.parametrize("page", pages_with("pycon"))
def test_examples_with_prompts(page: str) -> None:
    text = "".join(
        "\n" * (block.line - before) + block.code
        for before, block in zip(
            [0, *(block.line + block.code.count("\n") for block in blocks(page, "pycon"))],
            blocks(page, "pycon"),
            strict=False,
        )
    )
    examples = doctest.DocTestParser().get_doctest(text, {"trioraft": trioraft}, page, page, 0)
    report: list[str] = []
    result = doctest.DocTestRunner().run(examples, out=report.append)
    assert result.attempted > 0
    assert result.failed == 0, "".join(report)


def without_layout(code: str) -> str:
    """Strip whitespace and trailing commas, which the formatter changes in a dedented method."""
    return re.sub(r"\s+|,(?=\s*\))", "", code)


@pytest.mark.parametrize("page", pages_with("example"))
def test_quoted_examples_match_their_tested_source(page: str) -> None:
    tests = "".join(path.read_text() for path in (ROOT / "tests/examples").glob("test_*.py"))
    examples = "".join(path.read_text() for path in (ROOT / "examples").rglob("*.py"))
    for block in blocks(page, "example"):
        path, _, code = block.code.removeprefix("# ").partition("\n")
        assert without_layout(code) in without_layout((ROOT / path).read_text()), path
        name = Path(path).stem
        assert re.search(rf"\b(import {name}|from {name}|{name}\.py)\b", tests + examples), name


OTHER_PROGRAMS = {
    "apt-get",
    "cat",
    "curl",
    "eval",
    "git",
    "gunicorn",
    "kill",
    "mv",
    "source",
    "twine",
    "wait",
}


@pytest.mark.parametrize("page", pages_with("sh", "console"))
def test_shell_commands_are_valid(page: str) -> None:
    for words in commands(page):
        match words:
            case ["nox", "-s", session, *_]:
                assert session in nox_sessions()
            case ["trioraft", *arguments]:
                make_parser().parse_args(arguments)
            case ["python", "-m", "pip", "install", *what]:
                extras = re.findall(r"\[(.*?)\]", " ".join(what))
                assert {extra for text in extras for extra in text.split(",")} <= set(
                    PROJECT["optional-dependencies"]
                )
            case ["python", program, *_]:
                assert (ROOT / program).is_file() or (ROOT / "examples" / program).is_file()
            case [program, *_]:
                assert program in OTHER_PROGRAMS, words


def test_the_fencing_token_sql_statement() -> None:
    [block] = blocks("builtin_types.md", "sql")
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE report (id, text, token)")
        database.execute("INSERT INTO report VALUES (1, '', 0)")
        changed = [
            database.execute(block.code, {"id": 1, "text": "new", "token": token}).rowcount
            for token in (5, 4, 5, 6)
        ]
    assert changed == [1, 0, 1, 1]


def test_the_scrape_configuration_fits_the_alert_rules() -> None:
    [block] = blocks("monitoring.md", "yaml")
    config = yaml.safe_load(block.code)
    [file], [scrape] = config["rule_files"], config["scrape_configs"]
    rules = (ROOT / "examples" / "deploy" / file).read_text()
    assert set(re.findall(r'job="(\w+)"', rules)) == {scrape["job_name"]}
    documented = set(re.findall(r"`(trioraft_\w+)", PAGES["monitoring.md"].read_text()))
    assert set(re.findall(r"trioraft_\w+", rules)) <= documented


def test_all_kinds_of_blocks_are_known() -> None:
    kinds = {block.kind for page in PAGES for block in blocks(page)}
    assert kinds - NO_CODE <= CODE, "a new kind of code needs a test"


# --- the site -------------------------------------------------------------------------------------


def test_the_table_of_contents_lists_each_page():
    contents = PAGES["index.md"].read_text().partition("## Contents")[2]
    assert set(re.findall(r"\((\w+\.md)\)", contents)) == set(PAGES) - {"README.md", "index.md"}


def prose(path: Path) -> str:
    return re.sub(r"^ *```.*?^ *```$", "", path.read_text(), flags=re.MULTILINE | re.DOTALL)


def anchors(path: Path) -> set[str]:
    titles = re.findall(r"^#+ (.*)", prose(path), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


@pytest.mark.parametrize("page", PAGES)
def test_links_lead_to_a_section(page: str) -> None:
    here = PAGES[page]
    for target in re.findall(r"\]\(([^)\s]+)\)", prose(here)):
        if "://" not in target:
            file, _, anchor = target.partition("#")
            there = here.parent / file if file else here
            assert there.exists(), target
            assert not anchor or anchor in anchors(there), target


@pytest.mark.parametrize("page", PAGES)
def test_pages_need_no_sphinx_extension(page):
    """Directives, roles and definition lists show as raw text on a code host."""
    assert re.findall(r"^ *```\{.*|^:::.*", PAGES[page].read_text(), re.MULTILINE) == []
    assert re.findall(r"\{[\w:]+\}`[^`\s]+`|^: .*", prose(PAGES[page]), re.MULTILINE) == []


HISTORY = re.compile(
    r"feature[\s-]+level|\blevels? \d|\b(?=\d*[a-f])(?=[a-f]*\d)(?:[\da-f]{7,12}|[\da-f]{40})\b",
    re.IGNORECASE,
)
"""Matches feature levels and commit hashes, but not the JSON key `feature_level`."""


@pytest.mark.parametrize("page", sorted(PAGES.keys() - {"support.md", "disk.md", "wire.md"}))
def test_feature_levels_and_commits_stay_out_of_the_other_pages(page: str) -> None:
    text = PAGES[page].read_text()
    if page == "troubleshooting.md":  # it explains the messages that name a level
        text = re.sub(r'^\| "[^|]*feature level.*', "", text, flags=re.MULTILINE)
    assert HISTORY.findall(text) == []


def test_the_reference_describes_each_name_once() -> None:
    names = re.findall(r"^\.\. auto\w+:: (.*)", (DOCS / "api.rst").read_text(), re.MULTILINE)
    assert [name for name in names if names.count(name) > 1] == []


def test_the_supported_versions_are_those_of_the_project() -> None:
    rows = re.findall(
        r"^\| (\w+) \| ([\d.]+) \| ([\d.]+) \|$", PAGES["support.md"].read_text(), re.MULTILINE
    )
    (_, *python), (_, *its_trio) = rows
    pythons = re.findall(r"Python :: (3\.\d+)", " ".join(PROJECT["classifiers"]))
    assert python == [pythons[0], pythons[-1]]
    assert PROJECT["requires-python"] == f">={python[0]}"
    assert f"trio>={its_trio[0]}" in PROJECT["dependencies"]
    pins = (ROOT / "requirements" / "constraints.txt").read_text()
    assert f"\ntrio=={its_trio[1]}." in pins
    # `nox -s supported` tests the lower bounds.
    assert [needed for needed in PROJECT["dependencies"] if ">=" not in needed] == []
