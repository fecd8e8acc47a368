"""Follows a page from top to bottom, as its reader would, and changes none of its code.

- A block after "Save this as `NAME`" is written to that file, and one after "Add this to `NAME`"
  is appended to it.
- A shell block with ``trioraft dev`` starts or restarts the cluster. Others are not run.
- A Python block that connects or starts an event loop is a program. All others run in one asyncio
  session that has `trioraft` and a connected `cluster`, and that ends with the cluster.
- A text block right after a Python block is its output. So are the comments of its `print` lines.
- The ``trioraft`` commands of a console block must print what follows them.

In an expected output, ``...`` matches anything.
"""

import doctest
import json
import os
import re
import shlex
import signal
import subprocess

from tests.support import ROOT, progress

BLOCK = re.compile(
    r"(.*?)^```(\w*)\n(.*?)^```\n(?:\n```text\n(.*?)^```\n)?", re.DOTALL | re.MULTILINE
)
FILE = re.compile(r"(?i)(save\s+this\s+as|add\s+this\s+to)\s+`([\w.]+)`")
PROGRAM = re.compile(r"^(asyncio\.run\(|trio\.run\(|with .*connect\()", re.MULTILINE)


class Reader:
    def __init__(self, terminal):
        self.terminal = terminal
        self.dev = self._session = None
        self.compared = 0
        """How many outputs have matched the page."""

    def follow(self, page, start="", end=None):
        """Follow a page from the text `start` up to the text `end`."""
        text = (ROOT / page).read_text()
        first = text.index(start)
        text = text[first : end and text.index(end, first)]
        position = 0
        while found := BLOCK.match(text, position):
            self._follow_block(*found.groups())
            position = found.end()

    def _follow_block(self, prose, kind, code, output):
        if saved := FILE.search(prose):
            mode = "a" if saved[1].lower().startswith("add") else "w"
            with (self.terminal.directory / saved[2]).open(mode) as file:
                file.write(code)
            if kind == "python" and output:
                self._compare(output, self.terminal.run(saved[2]))
        elif kind == "sh" and (found := re.search(r"trioraft dev([^#\n]*)", code)):
            self.stop()
            self.dev = self.terminal.dev(*shlex.split(found[1]))
        elif kind == "python":
            printed = self.terminal.run("-c", code) if PROGRAM.search(code) else self.run(code)
            if expected := output or "".join(re.findall(r"print\(.*\)  # (.*\n)", code)):
                self._compare(expected, printed)
        elif kind == "console":
            for command, expected in re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", code, re.MULTILINE):
                if command == "kill -9 PID":
                    os.kill(self.dev.nodes[1]["pid"], signal.SIGKILL)
                    assert self.dev.expect("exited")["node"] == 1
                else:
                    self._compare(expected, self.terminal.run("-m", *shlex.split(command)))

    def _compare(self, expected, printed):
        is_equal = doctest.OutputChecker().check_output(expected, printed, doctest.ELLIPSIS)
        assert is_equal, f"the page shows\n{expected}but the output is\n{printed}"
        self.compared += 1

    def run(self, code):
        """Run code in the session, and return what it prints."""
        assert self.dev is not None, "the page has not started a cluster"
        if self._session is None:
            self._session = self.terminal.start("-m", "tests.guides.session", stdin=subprocess.PIPE)
        print(json.dumps(code), file=self._session.stdin, flush=True)
        line = progress.read_line(self._session)
        assert line, f"this has failed:\n{code}"
        return json.loads(line)

    def stop(self):
        if self._session is not None:
            self._session.stdin.close()
            assert progress.wait(self._session) == 0
        if self.dev is not None:
            self.dev.process.send_signal(signal.SIGINT)
            assert progress.wait(self.dev.process) == 0
        self.dev = self._session = None
