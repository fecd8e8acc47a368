"""What a strict command gets if a library hands it a placeholder, or shares a record's list."""

import copy
import dataclasses
import json
from contextlib import suppress
from typing import Any

import attrs
import msgspec
import pydantic
import pydantic_core
import pytest

from tests.support.replicated.kit import OneLog
from trioraft import CommandFailedError, Replicated, command
from trioraft.replicated import calls_of


class Event(pydantic.BaseModel):
    payload: Any


class Model(pydantic.BaseModel):
    tags: list[str] = []


@dataclasses.dataclass
class Data:
    tags: list[str]


@attrs.frozen
class Frozen:
    tags: list[str]


@dataclasses.dataclass
class Outer:
    inner: Frozen


def store_of(first, body, level):
    """Return a replica whose command stores what `body` makes of its dict."""

    class Store(Replicated, strict=True):
        items: dict[str, type(first) | str]

        def __init__(self):
            self.items = {"a": copy.deepcopy(first)}

        @command
        def add(self):
            self.items["b"] = body(self.items)

    OneLog(store := Store())
    calls_of(store).state.level = level
    return store


def dump(items):
    return Event(payload=items).model_dump()


@pytest.mark.parametrize(
    "body",
    [
        lambda items: json.dumps(dump(items), default=str),
        lambda items: f"{dump(items)}",
        lambda items: f"{dump(items)['payload']['a']}",
        lambda items: msgspec.json.encode(items, enc_hook=str).decode(),
        lambda items: msgspec.to_builtins(items, enc_hook=repr),
        lambda items: copy.deepcopy(dump(items)),
        lambda items: Event(payload=dump(items)),
        lambda items: pydantic_core.to_json(items, serialize_unknown=True).decode(),
        dump,
    ],
)
async def test_a_placeholder_is_never_stored(body):
    store = store_of(["tea"], body, 6)
    with pytest.raises(CommandFailedError, match=r"pass dict\(self.x\)"):
        await store.add()
    assert store.items == {"a": ["tea"]}


async def test_a_text_that_is_not_stored_fails_no_command():
    def log(items):
        with suppress(TypeError):  # as a log handler does
            str(dump(items))
        return "done"

    await (store := store_of(["tea"], log, 6)).add()
    assert store.items["b"] == "done"


async def test_a_placeholder_has_a_text_in_an_entry_of_level_5():
    await (store := store_of(["tea"], lambda items: str(dump(items))[:11], 5)).add()
    assert store.items["b"] == "{'payload':"


@pytest.mark.parametrize(
    ("first", "clone", "owner"),
    [
        (Model(), Model.model_copy, "Model"),
        (Data([]), dataclasses.replace, "Data"),
        (Frozen([]), attrs.evolve, "Frozen"),
        (Outer(Frozen([])), dataclasses.replace, "Frozen"),
    ],
)
async def test_the_error_for_a_shared_list_names_its_field(first, clone, owner):
    def share(items):
        return clone(items["a"])

    with pytest.raises(CommandFailedError, match=f"field 'tags' of {owner}: a list .* a copy"):
        await store_of(first, share, 6).add()
    with pytest.raises(CommandFailedError, match=r"of Store: a list .* restart: keep it in one"):
        await store_of(first, share, 5).add()
    await (store := store_of(first, lambda items: clone(copy.deepcopy(items["a"])), 6)).add()
    assert store.items == {"a": first, "b": first}
