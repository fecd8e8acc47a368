"""The caller's side of `Map.ephemeral`.

The map stores a random holder id with the key. Unlike the key's version, it survives `Map.replace`,
and is known even if the response to the first write is lost.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import trio

from .._errors import OutcomeUnknownError, repr_of
from ._leases import GRACE, keep_lease, release_lease

if TYPE_CHECKING:
    from ._map import Map

_HOLDERS: Final = random.SystemRandom()


@asynccontextmanager
async def hold_key(store: Map[Any], key: str, plain: Any, ttl: float) -> AsyncIterator[int]:
    """Keep a key in the map while the block runs, and yield its first version."""
    holder = _HOLDERS.getrandbits(63)
    renew = partial(store._trioraft_renew, key, holder, ttl)
    delete = partial(store._trioraft_release, key, holder)
    sent, version = trio.current_time(), 0
    try:
        # After a slow response, too little of the lease is left to rely on.
        while not version or trio.current_time() >= sent + ttl / 2:
            sent = trio.current_time()
            if not (version and await renew()):
                version = await store._trioraft_hold(key, plain, ttl, holder)
    except (trio.Cancelled, OutcomeUnknownError):
        await release_lease(delete, GRACE)  # noqa: ASYNC102  # shielded
        raise
    release_timeout = GRACE
    try:
        async with keep_lease(f"the ephemeral key {repr_of(key)}", ttl, sent, renew):
            yield version
        release_timeout = ttl
    finally:
        await release_lease(delete, release_timeout)  # noqa: ASYNC102  # shielded
