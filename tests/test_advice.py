"""No message suggests an action that could destroy the last copy of a group without a warning.

Operators read messages in a hurry, and may have lost the other replicas as well.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from trioraft._errors import REPLACE_REPLICA

ROOT = Path(__file__).parent.parent

DESTRUCTIVE = re.compile(
    r"replace (?:this|the) replica|remove (?:this|the) (?:replica|directory|whole directory|group)|"
    r"remove_group(?:\(| with)|force=True|\bdelete\b|\bwipe\b|\bempty (?:it|the directory)\b",
    re.IGNORECASE,
)
CAREFUL = re.compile(r"last copy|\bkeep\b|\bcopy the directories\b|all the same", re.IGNORECASE)
"""The warning that such a message must include."""


def messages(source: str) -> Iterator[tuple[int, str]]:
    """Yield a module's string literals except docstrings, with `REPLACE_REPLICA` expanded."""
    tree = ast.parse(source)
    skipped = {
        id(part)
        for node in ast.walk(tree)
        if isinstance(node, ast.Expr | ast.JoinedStr)
        for part in ast.walk(node)
        if part is not node
    }
    for node in ast.walk(tree):
        if isinstance(node, ast.JoinedStr):
            yield (
                node.lineno,
                "".join(
                    str(part.value)
                    if isinstance(part, ast.Constant)
                    else REPLACE_REPLICA
                    if ast.unparse(part) == "f'{REPLACE_REPLICA}'"
                    else "..."
                    for part in node.values
                ),
            )
        elif isinstance(node, ast.Constant) and type(node.value) is str and id(node) not in skipped:
            yield node.lineno, node.value


def careless(source: str) -> list[str]:
    return [
        f"{line}: {text}"
        for line, text in messages(source)
        if DESTRUCTIVE.search(text) and " " in text and not CAREFUL.search(text)
    ]


SOURCES = [
    path
    for path in sorted((ROOT / "trioraft").rglob("*.py"))
    if "testing" not in path.relative_to(ROOT).parts
]


@pytest.mark.parametrize("path", SOURCES, ids=lambda path: str(path.relative_to(ROOT)))
def test_no_message_leads_to_the_loss_of_the_last_copy(path: Path) -> None:
    assert careless(path.read_text()) == []


def test_a_destructive_message_without_a_warning_is_detected() -> None:
    assert careless('"""Remove this replica."""\ntext = "damaged: replace this replica"\n') == [
        "2: damaged: replace this replica"
    ]
    assert careless('error(f"{path}: remove the whole directory")') != []
    assert careless('error(f"{path}: put it back, or {REPLACE_REPLICA}")') == []


def test_recipes_that_remove_a_replica_include_a_warning() -> None:
    page = (ROOT / "docs" / "troubleshooting.md").read_text()
    sections = re.split(r"^##+ ", page, flags=re.MULTILINE)
    removing = [each for each in sections if re.search(r"remove_group\(|directory\s+away", each)]
    assert len(removing) >= 3
    careful = re.compile(r"last\s+copy|copy\s+the|keep\s+it")
    assert [each.splitlines()[0] for each in removing if not careful.search(each)] == []
