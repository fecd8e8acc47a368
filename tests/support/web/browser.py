"""A headless Chromium, driven by the DevTools protocol over a pipe.

Skips the test if there is none on PATH.
"""

from __future__ import annotations

import base64
import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from tests.support import progress

_OPTIONS = (
    *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
    # The sandbox needs privileges that root in a container lacks.
    *(("--no-sandbox",) if hasattr(os, "geteuid") and os.geteuid() == 0 else ()),
)

# Chromium reads its commands from descriptor 3, and writes to 4.
_PIPES = 'exec "$0" "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1'

_PAUSE = 0.05
"""The polling interval in seconds."""


class Browser:
    """One browser tab. Only one task may use it at a time."""

    def __init__(self, process: trio.Process) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self._to, self._from = process.stdin, process.stdout
        self._received = bytearray()
        self._number = 0
        self._session: dict[str, str] = {}
        self.complaints: list[str] = []
        """Errors that the browser logged: exceptions and blocked resources."""

    async def call(self, method: str, **parameters: Any) -> dict[str, Any]:
        self._number += 1
        message = {"id": self._number, "method": method, "params": parameters, **self._session}
        await self._to.send_all(json.dumps(message).encode() + b"\0")
        while True:
            answer = await self._receive()
            if answer.get("id") == self._number:
                assert "error" not in answer, answer
                result: dict[str, Any] = answer["result"]
                return result
            if answer.get("method") in ("Runtime.exceptionThrown", "Log.entryAdded"):
                self.complaints.append(json.dumps(answer["params"]))

    async def _receive(self) -> dict[str, Any]:
        while (end := self._received.find(0)) < 0:
            data = await self._from.receive_some()
            assert data, "the browser has ended"
            self._received += data
        message: dict[str, Any] = json.loads(self._received[:end])
        del self._received[: end + 1]
        return message

    async def open_tab(self) -> None:
        target = await self.call("Target.createTarget", url="about:blank")
        attached = await self.call("Target.attachToTarget", **target, flatten=True)
        self._session = attached
        for domain in ("Page", "Runtime", "Log"):
            await self.call(f"{domain}.enable")

    async def go(self, url: str) -> None:
        await self.call("Page.navigate", url=url)

    async def evaluate(self, script: str) -> Any:
        answer = await self.call(
            "Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True
        )
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")

    async def text(self) -> str:
        return str(await self.evaluate("document.body?.innerText ?? ''"))

    async def wait_text(self, wanted: str) -> tuple[float, float]:
        """Wait until the page shows a text.

        Return the elapsed seconds, and how many of them were spent sleeping between polls. On a
        fast host, the two are nearly equal.
        """
        began, shown, pauses = trio.current_time(), "", 0
        try:
            with progress.fail_if_stalled():
                while wanted not in (shown := await self.text()):
                    await trio.sleep(_PAUSE)
                    pauses += 1
        except progress.StalledError as error:
            error.add_note(f"{wanted!r} is not there, but:\n{shown}")
            raise
        return trio.current_time() - began, pauses * _PAUSE

    async def resize(self, width: int, height: int = 900, *, dark: bool = False) -> None:
        await self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=width < 600,
        )
        await self.call("Emulation.setScrollbarsHidden", hidden=True)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        await self.call("Emulation.setEmulatedMedia", features=[scheme])

    async def photograph(self, path: str, *, whole: bool = True) -> None:
        kind = {"format": "webp", "quality": 80} if path.endswith(".webp") else {}
        picture = await self.call("Page.captureScreenshot", captureBeyondViewport=whole, **kind)
        await trio.Path(path).write_bytes(base64.b64decode(picture["data"]))


@asynccontextmanager
async def open_browser() -> AsyncIterator[Browser]:
    program = shutil.which("chromium")
    if program is None:
        pytest.skip("no chromium on PATH")
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        process = await trio.lowlevel.open_process(
            [
                *("/bin/sh", "-c", _PIPES, program, *_OPTIONS),
                *("--remote-debugging-pipe", f"--user-data-dir={profile}", "about:blank"),
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        try:
            browser = Browser(process)
            await browser.open_tab()
            yield browser
        finally:
            process.kill()
            with trio.CancelScope(shield=True), trio.move_on_after(5):
                await process.wait()
