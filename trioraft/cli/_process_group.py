"""Runs a command in a process group that ends with this process.

The group's leader is a *guard*: a shell that waits on a pipe, and kills the group if the pipe
closes. So the command stops even if this process is killed. While the guard lives, the group's id
also cannot be reused, so a signal never reaches an unrelated process.

Windows has no such groups. There, only the command itself is terminated, without a grace period.
"""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from typing import Final

import trio

from .._tasks import beside

_FORWARDED: Final = ("HUP", "INT", "QUIT", "TERM", "USR1", "USR2")
_GUARD: Final = f"trap '' {' '.join(_FORWARDED)} TTIN TTOU; echo; read _ || kill -s KILL 0"
_STDIN: Final = 0


class StartError(Exception):
    """The command could not be started. `status` is what a shell would return."""

    def __init__(self, program: str, error: OSError) -> None:
        text = f"cannot run {program!r}: {error.strerror or error}"
        if isinstance(error, FileNotFoundError) and " " in program:
            text += "; no shell is used: pass separate words, or run `sh -c 'COMMAND'`"
        super().__init__(text)
        self.status: Final = 127 if isinstance(error, FileNotFoundError) else 126


async def run_command(
    words: Sequence[str], variables: Mapping[str, str], *, grace: float, stdout: int | None
) -> int:
    """Run a command, forward signals to it, and return its exit status as a shell reports it.

    Args:
        variables: added to the environment.
        grace: seconds between SIGTERM and SIGKILL.
        stdout: a file descriptor, or None to inherit it.

    Raises:
        StartError: the command could not be started.

    *Cancellation:* terminates the process group, and kills what is left of it after `grace`.
    """
    if not hasattr(os, "killpg"):
        return await _run_alone(words, variables, stdout)
    # A signal that is ignored, as under `nohup`, must stay so for the command.
    numbers = [signal.Signals[f"SIG{name}"] for name in _FORWARDED]
    numbers = [number for number in numbers if signal.getsignal(number) != signal.SIG_IGN]
    is_signalled = False

    async def forward() -> None:
        nonlocal is_signalled
        async for number in signals:
            is_signalled = True
            _send(group, number)

    # Ctrl-Z is ignored, by the command too: it would suspend only one of the two.
    with _ignoring(signal.SIGTSTP), trio.open_signal_receiver(signal.SIGTERM, *numbers) as signals:
        async with _guarded_group() as group:
            with ExitStack() as stack:
                stack.enter_context(_in_foreground(group))
                # The command's children inherit this pipe, so it closes when all have exited.
                ended, inherited = os.pipe()
                stack.callback(os.close, ended)
                try:
                    with trio.CancelScope(shield=True):
                        process = await trio.lowlevel.open_process(
                            list(words),
                            env={**os.environ, **variables},
                            stdout=stdout,
                            process_group=group,
                            pass_fds=[inherited, *_inherited_descriptors()],
                        )
                except OSError as error:
                    raise StartError(words[0], error) from None
                finally:
                    os.close(inherited)
                # Neighbors in a pipeline that use the terminal must not suspend this process.
                stack.enter_context(_ignoring(signal.SIGTTIN))
                stack.enter_context(_ignoring(signal.SIGTTOU))
                try:
                    async with beside(forward):
                        status = await process.wait()
                finally:
                    if process.returncode is None or process.returncode < 0 or is_signalled:
                        with trio.CancelScope(shield=True):
                            await _stop(process, group, ended, grace)
    return status if status >= 0 else 128 - status


async def _run_alone(words: Sequence[str], variables: Mapping[str, str], stdout: int | None) -> int:
    try:
        process = await trio.lowlevel.open_process(
            list(words), env={**os.environ, **variables}, stdout=stdout
        )
    except OSError as error:
        raise StartError(words[0], error) from None
    try:
        return await process.wait()
    finally:
        process.kill()


async def _stop(process: trio.Process, group: int, ended: int, grace: float) -> None:
    _send(group, signal.SIGTERM)
    with trio.move_on_after(grace):
        await process.wait()
        await trio.lowlevel.wait_readable(ended)
    _send(group, signal.SIGKILL)
    process.kill()  # it may have left the group
    with trio.move_on_after(grace):
        await process.wait()


def _send(group: int, number: int) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(group, number)
        os.killpg(group, signal.SIGCONT)  # a stopped process would not handle the signal


def _inherited_descriptors() -> list[int]:
    """Return the file descriptors that the caller passed on, as in ``diff <(a) <(b)``."""
    found = list[int]()
    with suppress(OSError):
        for number in map(int, os.listdir("/dev/fd")):  # noqa: PTH208  # only names are needed
            with suppress(OSError):  # the listing's own descriptor is closed by now
                found += [number] * (number > 2 and os.get_inheritable(number))
    return found


@asynccontextmanager
async def _guarded_group() -> AsyncIterator[int]:
    """Start a guard, and yield the id of its process group."""
    guard = await trio.lowlevel.open_process(
        ["/bin/sh", "-c", _GUARD], stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0
    )
    try:
        if guard.stdout is not None:
            await guard.stdout.receive_some()  # it ignores signals from here on
        yield guard.pid
    finally:
        guard.kill()
        with trio.CancelScope(shield=True):
            await guard.wait()
            if guard.stdio is not None:
                await guard.stdio.aclose()


@contextmanager
def _in_foreground(group: int) -> Iterator[None]:
    """Lend the terminal to a process group, if standard input is one and this process has it."""
    try:
        is_ours = os.tcgetpgrp(_STDIN) == os.getpgrp()
    except OSError:
        is_ours = False
    if is_ours:
        os.tcsetpgrp(_STDIN, group)
    try:
        yield
    finally:
        if is_ours:
            with _ignoring(signal.SIGTTOU), suppress(OSError):  # the terminal may have hung up
                os.tcsetpgrp(_STDIN, os.getpgrp())


@contextmanager
def _ignoring(number: int) -> Iterator[None]:
    before = signal.signal(number, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(number, before)
