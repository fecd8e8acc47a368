"""Lets blocking clients run workloads that are written with ``await``."""

from __future__ import annotations

from collections.abc import Coroutine
from contextlib import asynccontextmanager
from typing import Any


class AsyncProxy:
    """Gives a blocking proxy the asynchronous syntax, so that all clients share one workload."""

    def __init__(self, proxy: Any) -> None:
        self._proxy = proxy

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._proxy, name)
        if not callable(method):
            return method

        async def call(*args: Any, **kwargs: Any) -> Any:
            result = method(*args, **kwargs)
            return AsyncProxy(result) if name in {"open_sharded_map", "acquire"} else result

        @asynccontextmanager
        async def enter(*args: Any, **kwargs: Any) -> Any:
            with method(*args, **kwargs) as value:
                yield value

        call.__wrapped__ = method  # for `trioraft.step`
        return enter if name in {"hold", "lead", "work"} else call


def run_to_end(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration:
        return
    raise RuntimeError("a blocking client awaited something")
