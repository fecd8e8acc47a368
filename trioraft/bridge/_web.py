"""`open_http` and `http_app` for a manager that may be a proxy. They run in the node's loop."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec

import trio

from .. import web
from .._errors import ConfigError, OutcomeUnknownError, RaftError, repr_of
from .._types import NodeId
from ..manager import MultiRaftManager
from ._asyncio import AsyncioGateway
from ._blocking import BlockingRemote, Portal
from ._opening import Opening
from ._remote import Remote, proxy_class

P = ParamSpec("P")


def _node_of(given: object) -> MultiRaftManager:
    """Return the manager itself, or the one behind a proxy."""
    node = given._target if isinstance(given, Remote) else given
    if not isinstance(node, MultiRaftManager):
        raise ConfigError(
            "only a node has a status page: pass the manager that `with` or `async with`"
            f" open_manager(...) yields, not {repr_of(given)}"
        )
    return node


def _server_on_either_loop(
    function: Callable[Concatenate[MultiRaftManager, P], AbstractAsyncContextManager[str]],
) -> Any:
    @functools.wraps(function)
    def opened(manager: object, *args: P.args, **kwargs: P.kwargs) -> Opening[str]:
        def make() -> Any:
            server = function(_node_of(manager), *args, **kwargs)
            if isinstance(manager, BlockingRemote):
                raise TypeError(
                    "this node was opened for blocking code: write `with"
                    " trioraft.blocking.open_http(...)`"
                )
            return proxy._like(server) if isinstance(proxy := manager, Remote) else server

        return Opening("open_http", make)

    return opened


class _BlockingServer(BlockingRemote):
    def _leave(self, error: BaseException | None, seconds: float) -> bool:
        with suppress(OutcomeUnknownError):  # closing the node has stopped the server already
            return super()._leave(error, seconds)
        return False


def _server_for_blocking_code(
    function: Callable[Concatenate[MultiRaftManager, P], AbstractAsyncContextManager[str]],
) -> Callable[Concatenate[Portal, P], AbstractContextManager[str]]:
    def open_http(manager: object, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Serve the status page of a node from `trioraft.blocking.open_manager` during a ``with``
        block, and yield its URL. Arguments and errors are those of `trioraft.open_http`.
        """
        node = _node_of(manager)
        if not isinstance(proxy := manager, BlockingRemote):
            raise TypeError(
                "this node was opened on Trio or asyncio: write `async with"
                " trioraft.open_http(...)`"
            )
        server = function(node, *args, **kwargs)
        return proxy_class(_BlockingServer, type(server))(proxy._bridge, server)

    signature = inspect.signature(function)
    first, *others = signature.parameters.values()
    open_http.__qualname__ = open_http.__name__
    vars(open_http)["__signature__"] = signature.replace(
        parameters=[first.replace(annotation="Portal"), *others],
        return_annotation="AbstractContextManager[str]",
    )
    return open_http  # type: ignore[return-value]  # `manager` may be a keyword


def _app_on_any_loop(
    function: Callable[Concatenate[MultiRaftManager, P], web.AsgiApp],
) -> Any:
    @functools.wraps(function)
    def make(manager: object, *args: P.args, **kwargs: P.kwargs) -> web.AsgiApp:
        create = partial(function, _node_of(manager), *args, **kwargs)
        return _bridged(manager, create) if isinstance(manager, Remote) else create()

    return make


def _bridged(proxy: Remote, create: Callable[[], web.AsgiApp]) -> web.AsgiApp:
    """Return an application for asyncio servers that runs the created one in the node's loop."""
    bridge, app = proxy._bridge, proxy._call(create, is_async=False)

    async def bridged(scope: MutableMapping[str, Any], receive: Any, send: Any) -> None:
        if scope["type"] != "http":  # a lifespan does not involve the node, and may outlast it
            await app(scope, receive, send)
            return
        if trio.lowlevel.in_trio_task():
            raise RuntimeError(
                "this node runs in a background thread, so its http_app needs an asyncio server:"
                " for a Trio server, open the node with trioraft.open_manager in the same Trio run"
            )
        gateway, has_begun, has_ended = AsyncioGateway(bridge), False, False

        async def send_here(message: MutableMapping[str, Any]) -> None:
            nonlocal has_begun, has_ended
            has_begun, has_ended = True, "body" in message and not message.get("more_body")
            await send(message)

        try:
            callbacks = (partial(_call_back, gateway, each) for each in (receive, send_here))
            await gateway.call(partial(app, scope, *callbacks))
        except RaftError:
            if not bridge.is_over:
                raise
            if not has_begun:
                headers = [(b"content-type", b"text/plain; charset=utf-8")]
                await send({"type": "http.response.start", "status": 503, "headers": headers})
            body = b"" if has_begun else b"the node has stopped\n"
            if not has_ended:
                await send({"type": "http.response.body", "body": body})

    return bridged


async def _call_back(
    gateway: AsyncioGateway, function: Callable[..., Awaitable[Any]], *args: Any
) -> Any:
    """From the Trio loop, await a function of the asyncio server. Cancellation cancels its task."""
    is_done = trio.Event()
    future = gateway.start(partial(function, *args))
    future.add_done_callback(lambda _: gateway.bridge.post(is_done.set))
    try:
        await is_done.wait()
    finally:
        future.cancel()
    return future.result()


if TYPE_CHECKING:
    open_http = web.open_http

    def http_app(
        manager: MultiRaftManager | Portal,
        *,
        token: str | None = None,
        pages: Mapping[NodeId, str] | None = None,
    ) -> web.AsgiApp: ...

else:
    open_http = _server_on_either_loop(web.open_http)
    http_app = _app_on_any_loop(web.http_app)

open_http_blocking = _server_for_blocking_code(web.open_http)
