"""Commands and queries look like methods on their class."""

import inspect
import pydoc
from decimal import Decimal
from typing import Any

import pytest

from trioraft import Replicated, command, query
from trioraft.objects import Map, Queue


class Shelf(Replicated):
    @command
    def put(self, title: str, *, copies: int = 1) -> None:
        """Shelve a book."""

    @query(level="stale")
    def count(self, author: str) -> int:
        """Count an author's books."""
        return 0


@pytest.mark.parametrize(
    "kind, name, parameter",
    [
        (Map, "put", "ttl"),
        (Map, "set_quota", "bytes_max"),
        (Map[Decimal], "put", "ttl"),
        (Queue[Decimal], "dead_letters", "limit"),
        (Shelf, "put", "copies"),
        (Shelf, "count", "author"),
    ],
)
def test_help_shows_the_signature_and_docstring(kind: Any, name: str, parameter: str) -> None:
    method = getattr(kind, name)
    assert parameter in inspect.signature(method).parameters
    for subject in (kind, method):
        text = pydoc.render_doc(subject, renderer=pydoc.plaintext)
        entry = text.partition(f"{name}(")[2]
        signature, summary, _ = entry.partition(method.body.function.__doc__.splitlines()[0])
        assert summary
        assert parameter in signature
        assert f"{name} = <" not in text


def test_a_call_on_the_class_names_the_fix() -> None:
    with pytest.raises(TypeError, match=r"Shelf\.put.*cluster\.open"):
        Shelf.put("Emma")
