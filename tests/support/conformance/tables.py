"""Load the conformance tables, and record which test runs which cases.

A test selects cases with `@table(file, group)` and receives each as `case`. Cases that do not apply
are listed there by number, with a reason. Groups that no test runs are listed in `test_registry`,
which checks both lists against the files so that no case is skipped silently.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import attrs
import pytest

from tests.support import ROOT

DATA = ROOT / "tests/conformance/data"

Case = dict[str, Any]
Test = TypeVar("Test", bound=Callable[..., object])

TAKEN: dict[tuple[str, str], dict[int, str]] = {}
"""For each (file, group) that a test runs, the skipped case numbers and their reasons."""


@attrs.frozen
class Group:
    """A group of cases that share one format."""

    file: str
    name: str
    how_to_read: str
    cases: tuple[Case, ...]


@functools.cache
def load(file: str) -> dict[str, Group]:
    """Read the groups of ``data/{file}.json``."""
    content = json.loads((DATA / f"{file}.json").read_text())
    return {
        group["name"]: Group(file, group["name"], group["how_to_read"], tuple(group["cases"]))
        for group in content["groups"]
    }


def files() -> list[str]:
    return sorted(path.stem for path in DATA.glob("*.json"))


def table(
    file: str, group: str, *, leaves_out: Mapping[int, str] | None = None
) -> Callable[[Test], Test]:
    """Run a test once for each case of a group, except those in `leaves_out`."""
    left_out = dict(leaves_out or {})
    TAKEN[file, group] = left_out
    numbered = [
        (number, case)
        for number, case in enumerate(load(file)[group].cases)
        if number not in left_out
    ]
    return pytest.mark.parametrize(
        "case", [pytest.param(case, id=_identifier(number, case)) for number, case in numbered]
    )


def _identifier(number: int, case: Case) -> str:
    """Build a test id from the case's number and its name, or else the start of its content."""
    if "name" in case:
        return f"{number} {case['name']}"
    text = " ".join(
        f"{key}={json.dumps(value)}"
        for key, value in case.items()
        if key not in {"steps", "expect"}
    )
    for noise in '"[]{}':
        text = text.replace(noise, "")
    return f"{number} {text[:70]}".strip()


def numbered(values: Mapping[str, Any]) -> dict[int, Any]:
    """Turn the keys of a JSON object back into node ids."""
    return {int(key): value for key, value in values.items()}
