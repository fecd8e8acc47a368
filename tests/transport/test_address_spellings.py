"""Addresses are compared by meaning, and ambiguous ones are rejected."""

from __future__ import annotations

import pytest

from trioraft import ConfigError
from trioraft.transport import check_distinct, parse_address


@pytest.mark.parametrize(
    "one, other",
    [
        ("localhost:1", "127.0.0.1:1"),
        ("localhost:1", "[::1]:1"),
        ("127.1:1", "127.0.0.1:01"),
        ("[::ffff:127.0.0.1]:1", "127.0.0.1:1"),
        ("A.example.:1", "a.example:1"),
        ("bücher.example:1", "xn--bcher-kva.example:1"),
        ("unix:/run/./a", "unix:/run//a"),
    ],
)
def test_one_address_in_two_spellings(one: str, other: str) -> None:
    with pytest.raises(ConfigError, match="address of its own"):
        check_distinct({1: one, 2: other})


def test_different_addresses_are_accepted() -> None:
    check_distinct({1: "127.0.0.1:1", 2: "[::1]:1", 3: "127.0.0.2:1", 4: "localhost:2", 5: "x"})


@pytest.mark.parametrize("text", ["192.0.2.010:1", "a,b:1", "2=a:1", '"a:1'])
def test_addresses_that_would_be_misread(text: str) -> None:
    with pytest.raises(ConfigError):
        parse_address(text)
