"""docs/support.md covers each release and level."""

import re

from tests.support import ROOT
from tests.support.compat.releases import RELEASES
from trioraft._features import FEATURE_LEVEL


def test_each_release_and_level_is_described():
    page = (ROOT / "docs" / "support.md").read_text()
    assert re.findall(r"^### From (\w+)$", page, re.MULTILINE) == [*reversed(RELEASES)]
    levels = re.findall(r"^\| (\d+) \|", page, re.MULTILINE)
    assert {*map(int, levels)} == {*range(1, FEATURE_LEVEL + 1)}
