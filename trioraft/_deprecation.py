"""Warnings for deprecated members, which keep working."""

from __future__ import annotations

import functools
import inspect
import sys
import warnings
from collections.abc import Callable
from typing import Any, Final, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])

INTERNAL: Final = "it is internal to trioraft and has no replacement, so remove its use"
"""The advice for a member that no program should need."""


def warn_deprecated(name: str, advice: str, *, callers: int = 1) -> None:
    """Warn, unless the library itself is the user, as it is behind an asyncio or blocking proxy.

    Args:
        callers: how many frames above the calling function the use is.
    """
    module = sys._getframe(callers + 1).f_globals.get("__name__", "")
    if module.partition(".")[0] != "trioraft":
        warnings.warn(f"{name} is deprecated: {advice}", DeprecationWarning, stacklevel=callers + 2)


def deprecated(advice: str, name: str = "") -> Callable[[F], F]:
    """Make a method warn when it is called, with `advice` on its replacement."""

    def decorate(method: F) -> F:
        member = name or method.__name__

        def call(self: object, /, *arguments: Any, **keywords: Any) -> Any:
            warn_deprecated(f"{type(self).__name__}.{member}", advice)
            return method(self, *arguments, **keywords)

        async def call_async(self: object, /, *arguments: Any, **keywords: Any) -> Any:
            warn_deprecated(f"{type(self).__name__}.{member}", advice)
            return await method(self, *arguments, **keywords)

        wrapper = call_async if inspect.iscoroutinefunction(method) else call
        vars(wrapper)["_advice"] = advice
        return cast("F", functools.wraps(method)(wrapper))

    return decorate


def advice_of(method: object) -> str | None:
    """Return the advice of a method that is `deprecated`, or None."""
    return getattr(method, "_advice", None)


def deprecated_like(original: object, name: str, forward: F) -> F:
    """Return `forward`, which warns in its caller's thread if the method `original` does."""
    advice = advice_of(original)
    return forward if advice is None else deprecated(advice, name)(forward)
