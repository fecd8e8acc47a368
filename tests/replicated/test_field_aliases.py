"""A dict for a pydantic model may use the aliases that the model accepts."""

import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, Field
from pydantic.alias_generators import to_camel

from tests.support.replicated.arguments import taker
from trioraft import WireError
from trioraft.replicated import call_by_name


class User(BaseModel):
    user_name: str = Field(alias="userName")
    city: str = Field("", validation_alias=AliasChoices("town", AliasPath("address", "city")))


class Team(BaseModel, alias_generator=to_camel, extra="allow"):
    all_users: list[User] = []


class Shifted(BaseModel):
    a: int = Field(0, alias="b")
    b: int = Field(0, alias="c")


class ByName(BaseModel, validate_by_alias=False, validate_by_name=True):
    user_name: str = Field(alias="userName")


@pytest.mark.parametrize("strict", [True, False])
@pytest.mark.parametrize(
    ("annotation", "given", "converted"),
    [
        (User, {"userName": "a"}, User(userName="a")),
        (User, {"user_name": "a"}, User(userName="a")),
        (User | None, {"userName": "a", "town": "b"}, User(userName="a", town="b")),
        (User, {"userName": "a", "address": {"city": "b"}}, User(userName="a", town="b")),
        (Team, {"allUsers": [{"userName": "a"}], "x": 1}, Team(allUsers=[User(userName="a")], x=1)),
        (Shifted, {"b": 1, "c": 2}, Shifted(b=1, c=2)),
        (Shifted, {"a": 1, "b": 2}, Shifted(b=1, c=2)),
    ],
)
async def test_an_alias_is_accepted(annotation, given, converted, strict):
    machine, _ = taker(annotation, strict=strict)
    assert await call_by_name(machine, "take", [given], {}) == repr(converted)
    assert await machine.take(given) == repr(converted if strict else given)


@pytest.mark.parametrize(
    ("annotation", "given", "named"),
    [
        (User, {"userName": "a", "user_name": "b"}, "'user_name'.*alias"),
        (User, {"userName": 1}, "value.user_name"),
        (ByName, {"userName": "a"}, "no field 'userName'"),
    ],
)
async def test_other_keys_are_rejected(annotation, given, named):
    with pytest.raises(WireError, match=named):
        await taker(annotation)[0].take(given)
