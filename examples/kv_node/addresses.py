"""Parsing of node ids and addresses from the command line.

Each node is given only its peers, but all nodes must derive the same ids:

- Peers without an id (``127.0.0.1:5002``) are numbered from 1 in the sorted order of all addresses,
  including the node's own.
- Peers with an id (``2=127.0.0.1:5002``) keep it.
- If the two forms are mixed, each explicit id must match the sorted order. Otherwise nodes could
  disagree.

Addresses sort numerically, so 127.0.0.1:900 comes before 127.0.0.1:5001. Host names come after IP
addresses.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence
from typing import NamedTuple

NODE_ID_MAX = 2**32 - 1


class AddressError(ValueError):
    """An address or node id is invalid. The message explains what to change."""


class Address(NamedTuple):
    """Where a node listens for its peers."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_address(text: str) -> Address:
    """Read ``host:port`` or ``[v6]:port``.

    Raises:
        AddressError: the text has neither form.
    """
    host, separator, port = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise AddressError(f"{text!r}: write an IPv6 address in brackets, as in [::1]:5001")
    if not separator or not host:
        raise AddressError(f"{text!r} is not an address: write HOST:PORT, as in 127.0.0.1:5001")
    return make_address(host, parse_number(port, 1, 65535, f"port of {text!r}"))


def make_address(host: str, port: int) -> Address:
    """Build an address with a normalized host, so that addresses can be compared.

    Raises:
        AddressError: the host is a wildcard or an ambiguous IPv4 address.
    """
    host = "127.0.0.1" if host.lower() == "localhost" else host.lower()
    try:
        parsed = ipaddress.ip_address(host)
    except ValueError:
        if host.replace(".", "").isdigit():  # the OS would accept 127.1, and read 010 as octal
            raise AddressError(
                f"{host!r}: write an IPv4 address as four numbers without leading zeros"
            ) from None
        return Address(host, port)
    if parsed.is_unspecified:
        raise AddressError(
            f"{host} is a wildcard address: use the address at which the other nodes reach this one"
        )
    return Address(str(parsed), port)


def parse_number(text: str, low: int, high: int, what: str) -> int:
    """Parse an integer written in ASCII digits.

    Raises:
        AddressError: the text is not an integer in [low, high].
    """
    if not (text.isascii() and text.isdigit()) or not low <= int(text) <= high:
        raise AddressError(f"{what} must be an integer from {low} to {high}, not {text!r}")
    return int(text)


def number_nodes(own_id: int, own: Address, peers: Sequence[str]) -> dict[int, Address]:
    """Assign an id to each node of the cluster.

    Args:
        own_id: the id of this node.
        own: the address of this node.
        peers: the other nodes, as ``HOST:PORT`` or ``ID=HOST:PORT``.

    Returns:
        All nodes, by id.

    Raises:
        AddressError: an id or address is duplicated, an id is out of range, or the ids contradict
            the order of the addresses.
    """
    if not 1 <= own_id <= NODE_ID_MAX:
        raise AddressError(f"--node-id must be from 1 to {NODE_ID_MAX}, not {own_id}")
    given: dict[Address, int | None] = {own: own_id}
    for text in peers:
        address, node_id = _parse_peer(text)
        if address == own:
            raise AddressError(
                f"--peer {text} is this node's own address; name only the other nodes"
            )
        if address in given:
            raise AddressError(f"the address {address} is given twice")
        given[address] = node_id
    _check_distinct(given)
    if None in given.values():
        return _by_rank(given, own)
    return {node_id: address for address, node_id in given.items() if node_id is not None}


def _parse_peer(text: str) -> tuple[Address, int | None]:
    name, separator, address = text.rpartition("=")
    if not separator:
        return parse_address(address), None
    return parse_address(address), parse_number(
        name, 1, NODE_ID_MAX, f"the node id in --peer {text}"
    )


def _check_distinct(given: dict[Address, int | None]) -> None:
    seen: dict[int, Address] = {}
    for address, node_id in given.items():
        if node_id is None:
            continue
        if node_id in seen:
            raise AddressError(
                f"the node id {node_id} is given twice: to {seen[node_id]} and to {address}"
            )
        seen[node_id] = address


def _by_rank(given: dict[Address, int | None], own: Address) -> dict[int, Address]:
    ranked = dict(enumerate(sorted(given, key=_sort_key), start=1))
    for rank, address in ranked.items():
        node_id = given[address]
        if node_id in (None, rank):
            continue
        if address == own:
            raise AddressError(
                f"--node-id {node_id} contradicts the order of the addresses: this node ({own}) is"
                f" number {rank} of {len(ranked)}. Start it with --node-id {rank}, or name the id"
                " of every peer, as in --peer 2=127.0.0.1:5002"
            )
        raise AddressError(
            f"--peer {node_id}={address} contradicts the order of the addresses, where it is number"
            f" {rank}, and other peers have no id: name the id of every peer"
        )
    return ranked


def _sort_key(address: Address) -> tuple[int, int, str, int]:
    try:
        ip = ipaddress.ip_address(address.host)
    except ValueError:
        return (9, 0, address.host, address.port)
    return (ip.version, int(ip), "", address.port)
