"""The base class of converters, with the limits and the errors that they share."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from ...._errors import WireError, explain
from ...._features import FINISHED_LEVEL
from .._limits import STORED_DEPTH_MAX
from .._values import StateDict
from ._numpy import python_scalar

if TYPE_CHECKING:
    from ._pydantic import Root
    from ._records import Instance

ITEMS_MAX: Final = 5_000_000
"""The default limit on the items in all containers of one value. Without it, a few lists that
refer to each other repeatedly would expand without end.
"""

NONE: Final = type(None)
SCALARS: Final = frozenset[type]({NONE, bool, int, float, str, bytes})
SEQUENCES: Final = frozenset[type]({list, tuple})
SECRETS: Final = {"SecretStr": str, "SecretBytes": bytes}
"""The names of pydantic's classes whose values no message may show, with their plain forms."""
_INT_MIN: Final = -(2**64)
_INT_MAX: Final = 2**64 - 1


class ConversionError(WireError):
    """A value does not fit its annotation. The message starts with the value's path."""

    is_local = False
    """Whether the cause is in this host, so that another replica may decode the same value."""


class MisfitError(Exception):
    """A `ConversionError` whose path is collected while the stack unwinds, so that a value that
    fits costs no string formatting.
    """

    def __init__(self, text: str, *steps: str, is_final: bool = False, is_local: bool = False):
        self.text, self.is_local = text, is_local
        self.steps = list(steps)
        """The path, innermost step first."""
        self.is_final = is_final or is_local
        """Whether a union must not go on to its other members."""

    def at(self, path: str) -> ConversionError:
        """Return the error for the caller, given the path of the whole value."""
        error = ConversionError(f"{path}{''.join(reversed(self.steps))}: {self.text}")
        error.is_local = self.is_local
        return error


class Walk:
    """The state of one conversion."""

    __slots__ = (
        "choices",
        "depth_max",
        "is_lenient",
        "is_loose",
        "is_verifying",
        "items",
        "items_max",
        "level",
        "marks_defaults",
    )

    def __init__(self, depth_max: int, items_max: int | None, level: int = FINISHED_LEVEL) -> None:
        self.depth_max, self.items_max, self.items = depth_max, items_max, 0
        self.level = level
        self.marks_defaults = False
        """Whether records say which fields have their defaults, for readers that lack them."""
        self.is_lenient = False
        """Whether a `TypedDict` keeps unknown keys, and other records drop the unknown fields that
        have their defaults.
        """
        self.is_loose = False
        """Whether a field keeps a serializable value that is not of its external type; see
        `Record.convert_fields`.
        """
        self.is_verifying = False
        """Set while a decoded copy is encoded for comparison, which needs no second check."""
        self.choices: dict[tuple[int, int], tuple[Any, Any]] = {}
        """What unions have decided, by the ids of the union and the plain value."""

    def enter(self, length: int, depth: int) -> int:
        """Account for a container inside `depth` others, and return the depth of its items."""
        if depth >= self.depth_max:
            text = f"nested more than {self.depth_max} deep, or contains itself"
            raise MisfitError(text, is_final=True)
        self.items += length
        if self.items_max is not None and self.items > self.items_max:
            text = f"the value has more than {self.items_max:,} items: split it"
            raise MisfitError(text, is_final=True)
        return depth + 1

    def scalar(self, value: Any) -> Any:
        """Return the Python scalar that stands for a value, or else the value itself."""
        return python_scalar(value) if self.level >= FINISHED_LEVEL else value

    def finish(self, record: Instance, value: Any, depth: int) -> Any:
        """Return the form of a record that `restore` reads, or else `dataclasses.MISSING`."""
        return dataclasses.MISSING

    def restore(self, record: Instance, plain: Any, depth: int) -> Any:
        """Return a record that needs no constructor, or else `dataclasses.MISSING`."""
        return dataclasses.MISSING

    def finish_root(self, root: Root, value: Any, depth: int) -> Any:
        """Like `finish`, for a root model."""
        return dataclasses.MISSING

    def restore_root(self, root: Root, plain: Any, depth: int) -> Any:
        """Like `restore`, for a root model."""
        return dataclasses.MISSING

    def encode_copy(self, converter: Converter, value: Any, depth: int) -> Any:
        """Encode a value that was just decoded, for comparison with the original's plain form."""
        before, self.is_verifying = self.is_verifying, True
        try:
            return converter.encode(value, depth, self)
        finally:
            self.is_verifying = before


class Converter:
    """Converts the values of one annotation. It keeps no state, so threads may share it."""

    name: str
    """The annotation, for messages."""
    forms: frozenset[type]
    """The types that the plain form can have at its top level."""
    changes_values = True
    """Whether a value differs from its plain form, leaving aside the values inside it."""
    is_external = False
    """Whether it is one of `_libraries`."""

    def to_plain(
        self,
        value: Any,
        path: str,
        *,
        depth_max: int = STORED_DEPTH_MAX,
        items_max: int | None = ITEMS_MAX,
        level: int = FINISHED_LEVEL,
    ) -> Any:
        """Return the plain form of a value, at the feature level that this converter was made for.

        Raises:
            ConversionError: the value does not fit, would not be decoded as it is, or exceeds a
                limit. The message starts with `path`.
        """
        try:
            return self.encode(value, 0, Walk(depth_max, items_max, level))
        except MisfitError as misfit:
            raise misfit.at(path) from misfit.__cause__

    def from_plain(
        self,
        plain: Any,
        path: str,
        *,
        depth_max: int = STORED_DEPTH_MAX,
        items_max: int | None = ITEMS_MAX,
    ) -> Any:
        """Return the value for a plain form, or for its JSON equivalent.

        Raises:
            ConversionError: it does not fit, a validator rejects it, or it exceeds a limit. The
                message starts with `path`.
        """
        try:
            return self.decode(plain, 0, Walk(depth_max, items_max))
        except MisfitError as misfit:
            raise misfit.at(path) from misfit.__cause__

    @cached_property
    def is_plain(self) -> bool:
        """Whether every value that fits is its own plain form."""
        return not any(each.changes_values for each in self.reachable())

    @cached_property
    def has_external_types(self) -> bool:
        """Whether a value that fits can have a part that needs `FINISHED_LEVEL`."""
        return any(each.is_external for each in self.reachable())

    @cached_property
    def has_secrets(self) -> bool:
        """Whether messages must not show a plain form."""
        return any(each.is_external and each.name in SECRETS for each in self.reachable())

    def reachable(self) -> Iterator[Converter]:
        """Yield this converter and all that it uses, each once."""
        seen, waiting = {self}, [self]
        while waiting:
            yield (converter := waiting.pop())
            for part in converter.parts():
                if part not in seen:
                    seen.add(part)
                    waiting.append(part)

    def parts(self) -> Iterable[Converter]:
        """Return the converters that this one calls."""
        return ()

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        """Like `to_plain`, for a value inside `depth` containers. Raises `MisfitError`."""
        raise NotImplementedError

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        """Like `from_plain`, for a value inside `depth` containers. Raises `MisfitError`."""
        raise NotImplementedError

    def wrong_type(self, value: Any, expected: type | None = None) -> MisfitError:
        """Return the error for a value of another type than `expected`."""
        text = f"expected {self.name}, not {name_of(type(value))}"
        if expected is not None and isinstance(value, expected):
            text += f": it would come back as {name_of(expected)}, so name its class in the"
            text += " annotation, or convert it"
        elif expected is not None and type(value).__name__ == expected.__name__:
            text += f" of module {type(value).__module__}, which is another class of that name"
        return MisfitError(text)

    def __repr__(self) -> str:
        return f"<converter for {self.name}>"


class Anything(Converter):
    """`Any`, or no annotation: serializable values, which are copied."""

    name = "Any"
    forms = SCALARS | SEQUENCES | {dict}
    changes_values = False

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        kind = type(value)
        if kind in SCALARS:
            return checked_scalar(value)
        if kind is list or kind is tuple:
            return kind(convert_items(self.encode, value, depth, walk))
        if kind is not dict and kind is not StateDict:
            if (scalar := walk.scalar(value)) is not value:
                return checked_scalar(scalar)
            raise MisfitError(f"cannot convert {name_of(kind)}: {self.reason()}")
        depth, copy = walk.enter(len(value), depth), {}
        for given, item in value.items():
            key = given if type(given) in SCALARS else walk.scalar(given)
            if type(key) not in SCALARS:
                raise MisfitError(f"cannot convert a {name_of(type(key))} key: {self.reason()}")
            try:
                copy[checked_scalar(key)] = self.encode(item, depth, walk)
            except MisfitError as misfit:
                misfit.steps.append(f"[{show(key)}]")
                raise
        return copy

    decode = encode  # type: ignore[assignment]  # the parameter has another name

    def reason(self) -> str:
        """Explain why only serializable values fit, and what to do."""
        return "no annotation names its type, so add one"


class Unsupported(Anything):
    """An annotation without a converter. It is reported only when a value needs conversion."""

    def __init__(self, name: str, problem: str) -> None:
        self.name, self.problem = name, problem

    def reason(self) -> str:
        return self.problem


ANYTHING: Final = Anything()


def checked_scalar(value: Any) -> Any:
    """Return a scalar if CBOR can hold it."""
    if type(value) is int:
        if not _INT_MIN <= value <= _INT_MAX:
            raise MisfitError("an int must fit in 64 bits: use Decimal or str for a larger one")
    elif type(value) is str and not value.isascii():
        try:
            value.encode()
        except UnicodeEncodeError:
            raise MisfitError("a str must not contain a lone surrogate") from None
    return value


def convert_items(
    convert: Callable[[Any, int, Walk], Any], items: Any, depth: int, walk: Walk
) -> list[Any]:
    """Convert the items of a collection that is inside `depth` containers."""
    depth, done = walk.enter(len(items), depth), list[Any]()
    try:
        for item in items:
            done.append(convert(item, depth, walk))
    except MisfitError as misfit:
        misfit.steps.append(f"[{len(done)}]")
        raise
    return done


def run_user_code(name: str, function: Callable[..., Any], *args: Any) -> Any:
    """Call a constructor, validator or hook of the type `name`, and report what it raises."""
    try:
        return function(*args)
    except (MemoryError, RecursionError, MisfitError):
        # The first two say nothing about the value: another process may succeed.
        raise
    except Exception as error:
        raise MisfitError(f"not a valid {name}: {explain(error)}") from error


def sort_key(plain: Any) -> tuple[Any, ...]:
    """Order plain values of any types. Two keys are equal only if the values are identical, so this
    also tells 1 from 1.0 and True, and finds NaN equal to itself.
    """
    kind = type(plain)
    if kind is dict:
        return ("dict", [(sort_key(key), sort_key(item)) for key, item in plain.items()])
    if kind is list or kind is tuple:
        return (kind.__name__, [sort_key(item) for item in plain])
    if kind not in SCALARS and isinstance(plain, Mapping):  # a `SortedDict`
        return ("sorted", sort_key(dict(plain)))
    if kind is float:
        return ("nan",) if plain != plain else ("float", plain, str(plain))
    return (kind.__name__, plain)


def name_of(kind: type) -> str:
    """Return the name of a class as an annotation spells it."""
    return "None" if kind is NONE else kind.__name__


def show(value: Any) -> str:
    """Return a short, printable form of a plain value."""
    if type(value) is int and not _INT_MIN <= value <= _INT_MAX:
        return "an int of more than 64 bits"
    if type(value) not in SCALARS:
        return name_of(type(value))
    text = repr(value[:61] if type(value) in (str, bytes) else value)
    return text if len(text) <= 60 else f"{text[:57]}..."
