"""Every public operation works on Trio, on asyncio and in blocking code.

The test runs `walk.py` in each mode, and records the operations that it really uses. The list of
those that it must use comes from the library: the top-level functions, the exported classes with
asynchronous methods, and the classes of all handles that an operation returns.
"""

from __future__ import annotations

import ast
import asyncio
import inspect
import pydoc
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

import trioraft
import trioraft.objects
from tests.support.bridge import walk
from tests.support.bridge.kit import get
from trioraft.bridge._remote import Remote
from trioraft.replicated import Method

pytestmark = pytest.mark.real

NOT_OPERATIONS = {
    # Declarations, which need no event loop.
    *("trioraft.command", "trioraft.query", "trioraft.migration", "trioraft.register_type"),
    # Takes a Trio nursery. It is `open_manager` in another form.
    "trioraft.serve_manager",
    # For method bodies only.
    *("Replicated.context", "ReplicatedDatabase.db"),
    # Only raises, with a pointer to `hold`. test_block_habits.py tests that.
    "Lease.__aenter__",
    # The library's side of an iterator.
    *("Changes.put", "Changes.stop", "Tail.take_ready"),
}
HOOKS = {*dir(trioraft.StateMachine), "save", "load"}
"""What the library calls on a replicated object."""

PARTS = ("trioraft.storage", "trioraft.transport")
"""Their classes are passed to a node, which is the one to call them."""


# --- the operations -------------------------------------------------------------------------------


def is_async(member):
    return isinstance(member, Method) or inspect.iscoroutinefunction(member)


def is_handle(kind):
    is_ours = kind.__module__.startswith("trioraft.") and not kind.__module__.startswith(PARTS)
    members = inspect.getmembers_static(kind) if is_ours else ()
    return any(is_async(member) for _, member in members)


def name_of(kind, name):
    """Return the name of an operation, with the class that defines it."""
    owner = next((base for base in kind.__mro__ if name in vars(base)), kind)
    return f"{owner.__name__}.{name}"


def operations_of(kind):
    for name, member in inspect.getmembers_static(kind):
        is_public = not name.startswith("_") or name in {"__aenter__", "__aiter__"}
        is_hook = issubclass(kind, trioraft.StateMachine) and name in HOOKS
        is_internal = name_of(kind, name).startswith(("Deprecated", "ManagerBase."))
        is_operation = inspect.isfunction(member) or isinstance(member, Method | property)
        if is_operation and is_public and not (is_hook or is_internal):
            yield name_of(kind, name)


def required(returned):
    exported = [
        value for each in (trioraft, trioraft.objects) for _, value in inspect.getmembers(each)
    ]
    kinds = {kind for kind in (*filter(inspect.isclass, exported), *returned) if is_handle(kind)}
    functions = {
        f"trioraft.{name}"
        for name, _ in inspect.getmembers(trioraft, inspect.isfunction)
        if not name.startswith("_")
    }
    return {*functions, *(name for kind in kinds for name in operations_of(kind))} - NOT_OPERATIONS


# --- recording ------------------------------------------------------------------------------------


def target_of(value):
    return value._target if isinstance(value, Remote) else value


class Recorder:
    """Records what the walk uses, and compares each method with its original."""

    def __init__(self, mode):
        self.mode, self.used, self.returned = mode, set(), set()

    def result(self, value):
        kind = type(target_of(value))
        if is_handle(kind):
            self.returned.add(kind)
        return value

    def statement(self, value, name):
        self.used.add(name_of(type(target_of(value)), name))
        return value

    def attribute(self, value, name, is_called):
        if value is trioraft:
            self.used.add(f"trioraft.{name}")
            has_twin = self.mode == "blocking" and name in trioraft.blocking.__all__
            found = getattr(trioraft.blocking if has_twin else trioraft, name)
            if has_twin:
                assert parameters(found) == parameters(getattr(trioraft, name))
            return found
        kind, found = type(target_of(value)), getattr(value, name)
        member = inspect.getattr_static(kind, name, None)
        if is_called or isinstance(member, property):
            self.used.add(name_of(kind, name))
        if is_called and member is not None and is_handle(kind):
            self.compare(value, name, member)
        return self.result(found)

    def compare(self, value, name, member):
        found = getattr(value, name)
        original = member.body.function if isinstance(member, Method) else member
        assert name in dir(value)
        assert found.__name__ == name
        if isinstance(value, trioraft.blocking.Portal) and name == "open":
            assert parameters(found) == [*parameters(original)[1:], "timeout"]
            return
        expected = [*inspect.signature(original).parameters.values()][1:]
        assert [*inspect.signature(found).parameters.values()] == expected
        assert found.__doc__ == original.__doc__
        if self.mode != "trio":
            should_await = self.mode == "asyncio" and is_async(member)
            assert inspect.iscoroutinefunction(found) == should_await


def parameters(function):
    return [*inspect.signature(function).parameters]


class Instrumenter(ast.NodeTransformer):
    """Routes attributes, results, ``async with`` and ``async for`` through the `Recorder`."""

    def record(self, method, node, *constants):
        function = ast.Attribute(ast.Name("recorder", ast.Load()), method, ast.Load())
        return ast.copy_location(
            ast.Call(function, [node, *map(ast.Constant, constants)], []), node
        )

    def visit_Attribute(self, node, is_called=False):
        self.generic_visit(node)
        is_read = isinstance(node.ctx, ast.Load)
        return self.record("attribute", node.value, node.attr, is_called) if is_read else node

    def visit_Call(self, node):
        function, node.func = node.func, ast.Constant(None)
        self.generic_visit(node)
        is_method = isinstance(function, ast.Attribute)
        node.func = self.visit_Attribute(function, True) if is_method else self.visit(function)
        return self.record("result", node)

    def visit_Await(self, node):
        return self.record("result", self.generic_visit(node))

    def visit_AsyncFor(self, node):
        self.generic_visit(node)
        node.iter = self.record("statement", node.iter, "__aiter__")
        return node

    def visit_AsyncWith(self, node):
        self.generic_visit(node)
        for item in node.items:
            item.context_expr = self.record("statement", item.context_expr, "__aenter__")
        return node


class Unasync(ast.NodeTransformer):
    """Turns asynchronous code into blocking code."""

    def visit(self, node):
        node = self.generic_visit(node)
        if isinstance(node, ast.Await):
            return node.value
        if isinstance(node, ast.AsyncFunctionDef | ast.AsyncFor | ast.AsyncWith):
            kind = getattr(ast, type(node).__name__.removeprefix("Async"))
            return ast.copy_location(kind(**dict(ast.iter_fields(node))), node)
        return node


def load_walk(recorder):
    tree = Instrumenter().visit(ast.parse(Path(walk.__file__).read_text()))
    names = {"__name__": walk.__name__, "__package__": __package__, "recorder": recorder}
    if recorder.mode == "blocking":
        tree, names["anext"] = Unasync().visit(tree), next
    exec(compile(ast.fix_missing_locations(tree), walk.__file__, "exec"), names)
    return names["main"]


# --- the modes ------------------------------------------------------------------------------------


@asynccontextmanager
async def trio_timeout(seconds):
    with trio.move_on_after(seconds) as scope:
        yield
    if scope.cancelled_caught:
        raise TimeoutError


MODES = {
    "trio": SimpleNamespace(timeout=trio_timeout, in_thread=trio.to_thread.run_sync, get=get),
    "asyncio": SimpleNamespace(timeout=asyncio.timeout, in_thread=asyncio.to_thread, get=get),
    "blocking": SimpleNamespace(
        timeout=trioraft.blocking.timeout,
        in_thread=lambda function, *args: function(*args),
        get=lambda *args: asyncio.run(get(*args)),
    ),
}


@pytest.mark.usefixtures("crashes")
@pytest.mark.parametrize("name", MODES)
def test_every_operation_works(name, tmp_path):
    recorder, mode = Recorder(name), MODES[name]
    main = load_walk(recorder)

    async def run():
        async with mode.timeout(90):
            await main(mode, tmp_path)

    if name == "trio":
        trio.run(run)
    elif name == "asyncio":
        asyncio.run(run())
    else:
        with mode.timeout(90):
            main(mode, tmp_path)
    missing = sorted(required(recorder.returned) - recorder.used)
    assert not missing, (
        f"not called in {name} mode: {', '.join(missing)}. Add a line that calls each to"
        " tests/support/bridge/walk.py, or list it in NOT_OPERATIONS here if no program calls it"
    )


def test_help_shows_the_methods_of_a_proxy():
    with trioraft.blocking.open_manager(
        node_id=1,
        cluster_id="demo",
        storage=trioraft.MemoryStorage(),
        transport=trioraft.MemoryTransport(trioraft.MemoryNetwork()),
    ) as node:
        counter = node.add_group(7, trioraft.objects.Counter(), members={1}).machine
        text = pydoc.plain(pydoc.render_doc(counter))
        assert "A replicated 64-bit integer." in text
        assert "add(self, amount: 'int' = 1) -> 'int'\n" in text
        assert "Stop a group's local replica" in pydoc.render_doc(node)
        assert "bound_addresses" in dir(node)
