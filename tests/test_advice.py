"""No message suggests an action that could destroy the last copy of a group without a warning.

Operators read messages in a hurry, and may have lost the other replicas as well.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.sources import SOURCES, messages

DESTRUCTIVE = re.compile(
    r"replace (?:this|the) replica|remove (?:this|the) (?:replica|directory|whole directory|group)|"
    r"remove_group(?:\(| with)|force=True|\bdelete\b|\bwipe\b|\bempty (?:it|the directory)\b",
    re.IGNORECASE,
)
CAREFUL = re.compile(r"last copy|\bkeep\b|\bcopy the directories\b|all the same", re.IGNORECASE)
"""The warning that such a message must include."""


def careless(source: str) -> list[str]:
    return [
        f"{line}: {text}"
        for line, text in messages(source)
        if DESTRUCTIVE.search(text) and " " in text and not CAREFUL.search(text)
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
