"""Runs commands of the CLI as Trio tasks of this process, from the same words as in a shell."""

from __future__ import annotations

import functools
import io
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from contextvars import ContextVar
from inspect import isawaitable
from typing import NamedTuple, TextIO

import trioraft
from trioraft.cli._main import _parser
from trioraft.cli._output import CommandError

_stdout: ContextVar[TextIO] = ContextVar("stdout")
_stderr: ContextVar[TextIO] = ContextVar("stderr")
_shared_parser = functools.cache(_parser)


class Outcome(NamedTuple):
    code: int
    stdout: str
    stderr: str

    def describe(self, words: Sequence[str]) -> str:
        output = self.stdout[-2000:] + self.stderr[-2000:]
        return f"`trioraft {' '.join(words)}` exited with {self.code}:\n{output}"


class _TaskStream(io.TextIOBase):
    def __init__(self, stream: ContextVar[TextIO], default: TextIO) -> None:
        self._stream, self._default = stream, default

    def write(self, text: str) -> int:
        return self._stream.get(self._default).write(text)


@contextmanager
def separate_outputs() -> Iterator[None]:
    """Let `run_command` capture the output of concurrent commands."""
    with (
        redirect_stdout(_TaskStream(_stdout, sys.stdout)),
        redirect_stderr(_TaskStream(_stderr, sys.stderr)),
    ):
        yield


async def run_command(words: Sequence[str]) -> Outcome:
    options, stdout, stderr = _shared_parser().parse_args(words), io.StringIO(), io.StringIO()
    tokens = _stdout.set(stdout), _stderr.set(stderr)
    try:
        code = options.run(options)
        code = await code if isawaitable(code) else code
    except (trioraft.RaftError, CommandError) as error:
        code = 1
        stderr.write(repr(error))
    finally:
        _stdout.reset(tokens[0])
        _stderr.reset(tokens[1])
    return Outcome(code, stdout.getvalue(), stderr.getvalue())
