"""`replicated.values` knows nothing about the package around it."""

from __future__ import annotations

from tests.support.sources import imports


def test_values_import_nothing_else_from_replicated() -> None:
    within = [
        each
        for each in imports()
        if each.is_internal
        and each.source.name.startswith("replicated/values/")
        and each.target[:1] == ("replicated",)
    ]
    assert within
    assert [str(each) for each in within if each.target[1:2] != ("values",)] == []
