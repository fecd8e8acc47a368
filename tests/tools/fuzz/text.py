"""Targets for what users type: the configuration of a node, CLI arguments and addresses."""

from __future__ import annotations

import argparse
import json
from functools import partial
from pathlib import Path
from random import Random
from typing import Final
from urllib.parse import urlsplit

from trioraft import ConfigError, WireError, _discovery
from trioraft.cli._arguments import id_or_name, quota_size
from trioraft.cli._client import check_target
from trioraft.cli._s3 import find_endpoint
from trioraft.cli._values import as_text, parse_arguments
from trioraft.replicated.values._values import pack
from trioraft.serve import load_config
from trioraft.serve._tables import KEYS
from trioraft.transport import PeerName, parse_address
from trioraft.transport._config import check_distinct
from trioraft.wire import encode_value

from .mutations import WORDS, damage, misspell
from .runner import RejectedError, Target

SETTINGS: Final = {
    "cluster_id": "demo",
    "node_id": "1",
    "data_dir": "data/{node_id}",
    "nodes": "1=127.0.0.1:5001,2=[::1]:5002",
    "listen": "127.0.0.1:5001",
    "zone": "a",
    "builtins": "Map, Lock",
    "quota": "1.5GiB",
    "http": "127.0.0.1:8001",
    "http_token": "0123456789abcdef",
    "http_pages": "2=http://[::1]:8002/",
    "log_level": "info",
}
"""No key here or in `NUMERIC` makes `load_config` import a module or read another file."""

NUMERIC: Final = [
    name for name, key in KEYS.items() if key.field and type(key.default) in (int, float, bool)
]
AMOUNTS: Final = ("0", "1", "100", "0.5", '"1m30s"', '"64MiB"', '"off"', "true", "nan", "1e308")
TOML_VALUES: Final = (
    *AMOUNTS,
    *("-1", "inf", "9" * 400, "0x" + "f" * 5000, "1979-05-27", "[]", "[[1]]", "{}", "{a = 1}"),
)

FILE: Final = "".join(f'{name} = "{value}"\n' for name, value in SETTINGS.items())
TABLES: Final = """\
cluster_id = "demo"
node_id = "localhost"
data_dir = '~/data'
join = ["127.0.0.1:5009"]

[nodes]
1 = "localhost:5001"

[group]
snapshot_entries = 1_000 # a comment
"""
CLIENTS: Final = 'clients.app = { may = ["read", "query"] }\n'


def damage_file(rng: Random, good: bytes) -> bytes:
    lines = good.decode().splitlines()
    place = rng.randrange(len(lines))
    name, _, value = lines[place].partition(" = ")
    match rng.randrange(6):
        case 0:
            return damage(rng, good.decode().encode(rng.choice(("utf-8", "utf-16"))))
        case 1:
            lines[place] = misspell(rng, lines[place], WORDS)
        case 2:
            value = json.dumps(misspell(rng, value.strip("\"'"), WORDS), ensure_ascii=False)
            lines[place] = f"{name} = {value}"
        case 3:
            lines[place] = f"{name} = {rng.choice(TOML_VALUES)}"
        case 4:
            lines.insert(0, f"{rng.choice(NUMERIC)} = {rng.choice(TOML_VALUES)}")
        case 5:
            lines.insert(0, misspell(rng, CLIENTS, WORDS))
    return "\n".join(lines).encode()


def load_file(path: Path, data: bytes) -> None:
    path.write_bytes(data)
    load_config(path, environ={})


def damage_variables(rng: Random, good: dict[str, str]) -> dict[str, str]:
    name = rng.choice([*good])
    match rng.randrange(5):
        case 0:
            return good | {misspell(rng, name): good[name]}
        case 1:
            return good | {KEYS[rng.choice(NUMERIC)].variable: rng.choice(TOML_VALUES)}
        case 2:
            return good | {KEYS[rng.choice(NUMERIC)].variable: misspell(rng, rng.choice(AMOUNTS))}
    return good | {name: misspell(rng, good[name])}


def read_argument(word: str) -> None:
    """Parse an argument, encode it as a client does, and format it as a result."""
    positional, named = parse_arguments([word])
    encode_value(pack([positional, named], "arguments"))
    as_text([positional, named])


def read_group(text: str) -> None:
    check_target(id_or_name(text))


def read_address(text: str) -> None:
    for each in _discovery.split_addresses(text):
        address = parse_address(each, low=0)
        assert parse_address(str(address), low=0) == address, "its text means another address"
        assert type(address.is_loopback) is bool
        check_distinct({1: each, 2: "other:1"})


def read_endpoint(url: str) -> None:
    urlsplit(find_endpoint({"AWS_ENDPOINT_URL": url}) or "")


def read_peer_name(uri: str) -> None:
    if PeerName.parse(uri) is None:
        raise RejectedError


def read_dev_file(data: bytes) -> None:
    if _discovery._parse(data) is None:
        raise RejectedError


def misspell_bytes(rng: Random, good: bytes) -> bytes:
    return misspell(rng, good.decode()).encode(errors="surrogateescape")


ARGUMENTS: Final = (
    "text",
    "amount=-1.5e3",
    '{"a": [1, null, "b"], "c": {"$bytes": "aGk="}}',
    'x={"$dict": [[1, {"$float": "nan"}], [true, "a"]]}',
)
ADDRESSES: Final = (
    *("10.0.0.1:5001,node-2.example:5001", "[fe80::1%eth0]:5001", "*:0"),
    *("quic://[::1]:5001", "unix:/run/node.sock", "unix:~/node.sock"),
)


def targets(directory: Path) -> dict[str, Target]:
    return {
        "config-file": Target(
            (FILE.encode(), TABLES.encode()),
            partial(load_file, directory / "node.toml"),
            (ConfigError,),
            damage_file,
        ),
        "config-variables": Target(
            ({KEYS[name].variable: value for name, value in SETTINGS.items()},),
            lambda variables: load_config(environ=variables),
            (ConfigError,),
            damage_variables,
        ),
        "cli-argument": Target(ARGUMENTS, read_argument, (ConfigError, WireError), misspell),
        "cli-size": Target(("1.5GB", "512"), quota_size, (argparse.ArgumentTypeError,), misspell),
        "cli-group": Target(("7", "id:7", "name:7"), read_group, (ConfigError,), misspell),
        "address": Target(ADDRESSES, read_address, (ConfigError,), misspell),
        "s3-endpoint": Target(("http://[::1]:9000/a",), read_endpoint, (ConfigError,), misspell),
        "peer-name": Target(
            ("trioraft://demo/client/an%20app",), read_peer_name, (), partial(misspell, words=WORDS)
        ),
        "dev-file": Target(
            (b'{"cluster_id": "dev", "addresses": ["127.0.0.1:5001"], "pid": 7}',),
            read_dev_file,
            (),
            misspell_bytes,
        ),
    }
