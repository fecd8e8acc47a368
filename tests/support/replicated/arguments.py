"""Classes whose arguments are checked, validated or finished."""

import dataclasses
import re

import pydantic

from tests.support.replicated.kit import OneLog
from trioraft import Replicated, command, query
from trioraft.replicated import begin_journal


def taker(annotation, *default, strict=True):
    """Return an object that shows the argument of a command or a query, and its group."""

    def take(self, value: annotation):
        return repr(value)

    def ask(self, value: annotation):
        return repr(value)

    take.__defaults__ = ask.__defaults__ = default
    methods = {"take": command(take), "ask": query(ask)}
    kind = type("Taker", (Replicated,), methods, strict=strict)
    machine = kind()
    if strict:
        begin_journal(machine)
    return machine, OneLog(machine)


RUNS = []
"""Each validator below appends to this."""


def salted(text):
    RUNS.append(text)
    return f"#{text}"


class Hashed(pydantic.BaseModel):
    secret: str
    _length: int = 0

    _hash = pydantic.field_validator("secret")(salted)

    def model_post_init(self, _context):
        self._length, self._undeclared = len(self.secret), 7


BUYER = Hashed(secret="a")


@dataclasses.dataclass
class Compiled:
    text: str

    def __post_init__(self):
        self.pattern = re.compile(self.text)
