"""Runs ``trioraft serve`` as a service manager would."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request

import pytest

from tests.support import ROOT, progress


class Node:
    def __init__(self, stack, arguments, variables, prefix):
        # Not in `tmp_path`, which may be too long for a socket.
        path = stack.enter_context(tempfile.TemporaryDirectory()) + "/notify"
        self.systemd = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        self.systemd.bind(path)
        self.process = stack.enter_context(
            subprocess.Popen(
                [*prefix, sys.executable, "-P", "-m", "trioraft", "serve", "--json", *arguments],
                env={**os.environ, "PYTHONPATH": str(ROOT), "NOTIFY_SOCKET": path, **variables},
                stdin=subprocess.PIPE,
                stderr=subprocess.PIPE,
            )
        )
        stack.callback(self.process.kill)

    def notified(self):
        return progress.receive(self.systemd).decode()

    def logged(self, text):
        """Read the log up to a record with this text. Every line must be JSON."""
        with progress.kill_if_stalled(self.process):
            for line in self.process.stderr:
                if text in (record := json.loads(line))["message"]:
                    return record
        pytest.fail(f"the node exited without logging {text!r}")

    def stop(self):
        self.process.terminate()
        self.logged("has stopped")
        assert progress.wait(self.process) == 0


def status_of(url, token=None):
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"})
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(request, timeout=progress.IDLE_SECONDS) as response:
            return response.status
    except urllib.error.HTTPError as error:
        with error:
            return error.status
