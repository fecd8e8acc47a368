"""Keeps pydantic's secrets out of the reports of the testing tools.

A packed secret is usually tagged with its class. But a ``Map[T]`` or a ``Queue[T]`` stores plain
forms, and only its callers know ``T``. So the tools note each secret that is converted during a
run, and also mask by value.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any, Final, TypeAlias
from unittest.mock import patch

from ..replicated.values._conversion import SECRETS
from ..replicated.values._conversion._libraries import _Secret
from ..replicated.values._typed import LEAF

Secrets: TypeAlias = set[str | bytes]

_MASK: Final = "**********"


@contextmanager
def noting_secrets(secrets: Secrets) -> Iterator[None]:
    """Add the content of each secret that is converted in the block, in either direction."""
    encode, decode = _Secret.encode, _Secret.decode

    def note(plain: Any) -> Any:
        if type(plain) in SECRETS.values() and plain:
            secrets.add(plain)
        return plain

    with patch.multiple(
        _Secret,
        encode=lambda self, *rest: note(encode(self, *rest)),
        decode=lambda self, plain, *rest: decode(self, note(plain), *rest),
    ):
        yield


def without_secrets(packed: Any, secrets: Collection[str | bytes]) -> Any:
    """Return a packed value for a message. Encoded calls inside it are masked as a whole."""
    if type(packed) is dict:
        return {
            without_secrets(key, secrets): without_secrets(item, secrets)
            for key, item in packed.items()
        }
    if type(packed) is bytes:
        parts = (
            each.encode(errors="replace") if isinstance(each, str) else each
            for each in (*SECRETS, *secrets)
        )
        return _MASK if any(part in packed for part in parts) else packed
    if type(packed) is not list:
        return _MASK if type(packed) is str and packed in secrets else packed
    if len(packed) == 3 and packed[0] == LEAF and str(packed[1]).removeprefix("|") in SECRETS:
        return [*packed[:2], _MASK]
    return [without_secrets(item, secrets) for item in packed]
