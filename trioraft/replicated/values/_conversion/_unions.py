"""The converter for unions.

The order of the members never matters. `typing` caches ``list[A | B]`` and ``list[B | A]`` as one,
so the order can differ between two processes that run the same code.

A plain value is decoded by the member that its ``"$type"`` key names, or else by the one member
that it fits. If it fits several, one that leaves it unchanged wins, as `str` does over `UUID`.
Encoding rejects a value that these rules would give to another member.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property
from typing import Any

from ._converter import NONE, SCALARS, Converter, MisfitError, Walk, name_of, show, sort_key
from ._pydantic import Root
from ._records import TAG, Instance


class Alias(Converter):
    """Stands for an annotation that is still being read, because it refers to itself."""

    target: Converter
    changes_values = False

    def __init__(self, name: str) -> None:
        self.name = name

    @property
    def forms(self) -> frozenset[type]:  # type: ignore[override]  # known only later
        return self.target.forms

    def parts(self) -> Iterable[Converter]:
        return (self.target,)

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        return self.target.encode(value, depth, walk)

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        return self.target.decode(plain, depth, walk)


class Union(Converter):
    """A union, including an optional."""

    changes_values = False

    def __init__(self, members: Iterable[Converter]) -> None:
        self._given = sorted(members, key=lambda each: (each.name == "None", each.name))
        self.name = " | ".join(member.name for member in self._given)

    @cached_property
    def members(self) -> list[Converter]:
        """The members, with nested unions and aliases flattened."""
        found, waiting = dict[Converter, None](), self._given[::-1]
        while waiting:
            if (member := waiting.pop()) not in found:
                found[member] = None
                if isinstance(member, Union):
                    waiting += member._given[::-1]
                elif isinstance(member, Alias):
                    waiting.append(member.target)
        return [member for member in found if not isinstance(member, Union | Alias)]

    @cached_property
    def forms(self) -> frozenset[type]:  # type: ignore[override]  # computed, for recursive types
        return frozenset().union(*[member.forms for member in self.members])

    @cached_property
    def _by_form(self) -> dict[type, list[Converter]]:
        return {form: [each for each in self.members if form in each.forms] for form in self.forms}

    def parts(self) -> Iterable[Converter]:
        return self.members

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        if value is None and self._is_optional:
            return None
        misfits = []
        for member in self.members:
            try:
                plain = member.encode(value, depth, walk)
            except MisfitError as misfit:
                if misfit.is_final:
                    raise
                misfits.append((member, misfit))
            else:
                break
        else:
            raise self._best(misfits, value)
        if _wraps(member, plain) or len(self._by_form[type(plain)]) == 1:
            return plain
        if isinstance(member, Instance) and len(self._named(member.tag)) == 1:
            return {TAG: member.tag, **plain}
        if not walk.is_verifying:
            chosen, _ = self._choose(plain, depth, walk)
            if chosen is not member and not _writes(chosen, value, plain, depth, walk):
                raise MisfitError(
                    f"{self.name} is ambiguous: this {member.name} would come back as"
                    f" {chosen.name}. Remove one of them, or wrap each in a dataclass"
                )
        return plain

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        if type(plain) in SCALARS:
            return self._choose(plain, depth, walk)[1]
        # NB: without this memory, nested unions would try exponentially many combinations.
        key = (id(self), id(plain))
        if (known := walk.choices.get(key)) is None:
            try:
                member, value = self._choose(plain, depth, walk)
            except MisfitError as misfit:
                walk.choices[key] = (plain, (misfit.text, *misfit.steps))
                raise
            if len(self._by_form.get(type(plain), ())) != 1:
                walk.choices[key] = (plain, member)
            return value
        if isinstance(known[1], Converter):
            return known[1].decode(plain, depth, walk)
        raise MisfitError(*known[1])

    @cached_property
    def _is_optional(self) -> bool:
        return [member.name for member in self._by_form.get(NONE, ())] == ["None"]

    def _named(self, tag: object) -> list[Converter]:
        return [each for each in self.members if isinstance(each, Instance) and each.tag == tag]

    def _choose(self, plain: Any, depth: int, walk: Walk) -> tuple[Converter, Any]:
        """Return the member that decodes a plain value, and the result."""
        # A form that no member writes may still be JSON for one, like a list for a tuple.
        candidates = self._by_form.get(type(plain), self.members)
        if type(plain) is dict and TAG in plain:
            roots = [each for each in self.members if _wraps(each, plain)]
            candidates = roots or self._named(plain[TAG]) or candidates
        fits, misfits = [], []
        for member in candidates:
            try:
                fits.append((member, member.decode(plain, depth, walk)))
            except MisfitError as misfit:
                if misfit.is_final or (len(candidates) == 1 and not self._may_be_secret(plain)):
                    raise
                misfits.append((member, misfit))
        if not fits:
            raise self._best(misfits, plain)
        if len(fits) == 1:
            return fits[0]
        for fit in fits:
            if fit[0].is_plain and sort_key(fit[1]) == sort_key(plain):
                return fit
        # Members may agree, as `list[A]` and `list[B]` do on an empty list.
        first, value = fits[0]
        for other, _ in fits[1:]:
            if not _writes(other, value, plain, depth, walk):
                shown = name_of(type(plain)) if self.has_secrets else show(plain)
                text = f"{self.name} is ambiguous: {shown} fits {first.name} and {other.name}"
                if isinstance(first, Instance) and len(self._named(first.tag)) == 1:
                    raise MisfitError(f'{text}. Add a key such as "{TAG}": "{first.tag}"')
                raise MisfitError(f"{text}. Remove one of them, or wrap each in a dataclass")
        return first, value

    def _best(self, misfits: list[tuple[Converter, MisfitError]], value: Any) -> MisfitError:
        """Return the error of the member that the value was probably meant for."""
        generic = f", not {name_of(type(value))}"
        misfit = max(
            (misfit for _, misfit in misfits),
            key=lambda each: (len(each.steps), not each.text.endswith(generic)),
        )
        is_generic = not misfit.steps and misfit.text.endswith(generic)
        return self.wrong_type(value) if is_generic or self._may_be_secret(value) else misfit

    def _may_be_secret(self, value: Any) -> bool:
        """Whether the error of another member would show what was meant as a secret."""
        return type(value) in SCALARS and any(
            member.is_external and member.has_secrets for member in self.members
        )


def _wraps(member: Converter, plain: Any) -> bool:
    return isinstance(member, Root) and member.is_wrapped(plain)


def _writes(member: Converter, value: Any, plain: Any, depth: int, walk: Walk) -> bool:
    """Whether a member encodes `value` as `plain`."""
    try:
        return sort_key(member.encode(value, depth, walk)) == sort_key(plain)
    except MisfitError as misfit:
        if misfit.is_final:
            raise
        return False
