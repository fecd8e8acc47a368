"""Property tests that run with few examples by default, and with all of them under ``-m slow``."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings, strategies as st


def short_and_full(examples: int) -> pytest.MarkDecorator:
    """Parametrize a test's `examples`: a quarter of the count, and all of it in a slow variant."""
    full = pytest.param(examples, marks=pytest.mark.slow, id="full")
    return pytest.mark.parametrize("examples", [pytest.param(examples // 4, id="short"), full])


def for_all(
    *strategies: st.SearchStrategy[Any], examples: int = 100, **named: st.SearchStrategy[Any]
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Like `hypothesis.given`, but make a short and a full variant of the test."""

    def decorate(body: Callable[..., None]) -> Callable[..., None]:
        def build() -> Callable[..., None]:
            return given(*strategies, **named)(body)

        def test(*, examples: int, **arguments: Any) -> None:
            settings(max_examples=examples)(build())(**arguments)

        # pytest supplies `examples` and the parameters that the strategies do not fill.
        parameters = [
            *inspect.signature(build()).parameters.values(),
            inspect.Parameter("examples", inspect.Parameter.KEYWORD_ONLY),
        ]
        test.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        test.__name__, test.__doc__, test.__module__ = body.__name__, body.__doc__, body.__module__
        return short_and_full(examples)(test)

    return decorate
