"""Finds the code blocks of the documentation, and runs them."""

from __future__ import annotations

import ast
import inspect
import re
import shlex
import textwrap
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import attrs
import trio
import trio.testing

import trioraft
from tests.support import ROOT

DOCS = ROOT / "docs"

PAGES = {path.name: path for path in (ROOT / "README.md", *sorted(DOCS.glob("*.md")))}

BLOCK = re.compile(
    r"^(?P<indent> *)```(?:\{code-block\} )?\{?(?P<kind>[\w-]*)\}?[^\n]*\n"
    r"(?: *:[^\n]*\n)*(?P<code>.*?)^(?P=indent)```$",
    re.MULTILINE | re.DOTALL,
)

EXAMPLE = "# examples/"
"""The prefix of a block that quotes all or part of a program in `examples/`."""


@attrs.frozen
class Block:
    kind: str
    code: str
    line: int


def blocks(page: str, *kinds: str) -> list[Block]:
    text = PAGES[page].read_text()
    found = [
        Block(
            "example" if block["code"].startswith(EXAMPLE) else block["kind"],
            textwrap.dedent(block["code"]),
            text.count("\n", 0, block.start("code")),
        )
        for block in BLOCK.finditer(text)
    ]
    return [block for block in found if not kinds or block.kind in kinds]


async def run(
    page: str,
    names: dict[str, Any],
    *replaced: tuple[str, str],
    beside: Callable[[], Any] | None = None,
    seconds: float = 4,
    only: slice = slice(None),
) -> dict[str, Any]:
    """Run a page's Python blocks, and return the resulting namespace.

    Args:
        replaced: (old, new) substitutions. Each old text must occur in the blocks.
        beside: a task to run alongside each block. The next block waits for it to finish.
        seconds: the time limit per block, because some loop forever.
        only: the blocks to run.
    """
    missing = {old for old, _ in replaced}
    for block in blocks(page, "python")[only]:
        code = block.code
        for old, new in replaced:
            missing -= {old} if old in code else set()
            code = code.replace(old, new)
        program = compile(
            "\n" * block.line + code, page, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, True
        )
        async with trio.open_nursery() as nursery:
            if beside is not None:
                nursery.start_soon(beside)
            with trio.move_on_after(seconds):
                result = eval(program, names)
                if inspect.isawaitable(result):
                    await result
    assert missing == set()
    return names


ADDRESSES = {node_id: f"10.0.0.{node_id}:5001" for node_id in range(1, 6)}


@asynccontextmanager
async def nodes(
    *node_ids: int, **options: Any
) -> AsyncIterator[tuple[dict[int, Any], trioraft.MemoryNetwork]]:
    """Yield in-memory nodes by id, and their network. The default is node 1 alone."""
    network = trioraft.MemoryNetwork()
    async with AsyncExitStack() as stack:
        managers = {
            node_id: await stack.enter_async_context(
                trioraft.open_manager(**node(node_id, network), **options)
            )
            for node_id in node_ids or (1,)
        }
        with trio.fail_after(1000):
            yield managers, network


def node(node_id: int, network: trioraft.MemoryNetwork) -> dict[str, Any]:
    return {
        "node_id": node_id,
        "cluster_id": "demo",
        "storage": trioraft.MemoryStorage(),
        "transport": trioraft.MemoryTransport(network),
        "addresses": ADDRESSES,
    }


class Counter(trioraft.Replicated):
    def __init__(self) -> None:
        self.value = 0

    @trioraft.command
    def add(self, amount: int) -> int:
        self.value += amount
        return self.value


def commands(page: str) -> list[list[str]]:
    """Return a page's shell commands, each split into words."""
    found: list[list[str]] = []
    for block in blocks(page, "sh", "console"):
        code = block.code.replace("\\\n", " ")
        prompt = "$ " if block.kind == "console" else ""
        for line in re.sub(r" [<>] \S+", "", code).splitlines():
            if line.startswith(prompt):
                lexer = shlex.shlex(line.removeprefix(prompt), posix=True, punctuation_chars=True)
                lexer.whitespace_split = True
                found.append([])
                for word in lexer:
                    if set(word) <= set("&|;<>"):
                        found.append([])
                    else:
                        found[-1].append(word)
    return [words for words in found if words]
