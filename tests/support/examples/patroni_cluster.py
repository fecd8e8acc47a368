"""Two Patroni members with private PostgreSQL servers, on three ``trioraft serve`` nodes."""

from __future__ import annotations

import json
import os
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import psutil
import psycopg2
import yaml
from patroni.postgresql.postmaster import PostmasterProcess

from examples.launcher.ports import free_ports
from tests.support import ROOT, progress

EXAMPLE = ROOT / "examples" / "patroni_dcs"
NODES, MEMBERS = (1, 2, 3), ("pg1", "pg2")
NOBODY = 65534

SERVE = """\
import os, sys, time
flag, real = sys.argv.pop(1), time.time
time.time = lambda: real() + 3600 * os.path.exists(flag)
time.time_ns = lambda: int(time.time() * 1e9)
from trioraft.cli import main
sys.exit(main())
"""


def find_postgres() -> Path | None:
    """Return the directory of the server's programs. Debian keeps it out of PATH."""
    found = shutil.which("initdb") or max(
        Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=""
    )
    return Path(found).resolve().parent if found else None


def without_root(programs: Path, home: Path) -> Path:
    """Wrap PostgreSQL's programs, which reject root, so that they run as nobody.

    Patroni stays root, because only root may be able to read this Python. So each wrapper first
    hands over the files that Patroni has written.
    """
    home.chmod(0o711)
    (wrappers := home / "bin").mkdir()
    for program in programs.iterdir():
        (wrappers / program.name).write_text(
            f"#!/bin/sh\nchown -Rfh {NOBODY}:{NOBODY} {shlex.quote(str(home / 'postgres'))}\n"
            f"exec setpriv --reuid={NOBODY} --regid={NOBODY} --clear-groups"
            f' {shlex.quote(str(program))} "$@"\n'
        )
        (wrappers / program.name).chmod(0o700)
    return wrappers


class PatroniCluster:
    def __init__(self, home: Path, programs: Path) -> None:
        self.home, self.data = home, home / "postgres"
        self.data.mkdir(0o700)
        self.processes: dict[int | str, subprocess.Popen[bytes]] = {}
        # Neither PostgreSQL nor Patroni can listen on port 0.
        free = (f"127.0.0.1:{port}" for port in free_ports(len(NODES) + 2 * len(MEMBERS)))
        self.nodes = {node: next(free) for node in NODES}
        self.servers = {name: next(free) for name in MEMBERS}
        self.password = secrets.token_hex()
        foreign = ("PG", "PATRONI", "TRIORAFT")
        self.variables = {k: v for k, v in os.environ.items() if not k.startswith(foreign)} | {
            "HOME": str(self.data),
            "TMPDIR": str(self.data),
            "TRIORAFT_NODE": ",".join(self.nodes.values()),
            "PATRONI_SUPERUSER_PASSWORD": self.password,
            "PATRONI_REPLICATION_PASSWORD": self.password,
        }
        for node in NODES:
            (home / f"{node}.toml").write_text(
                f'cluster_id = "test"\nnode_id = {node}\ndata_dir = "node{node}"\n[nodes]\n'
                + "".join(f'{id} = "{address}"\n' for id, address in self.nodes.items())
            )
        if os.geteuid() == 0:
            programs = without_root(programs, home)
        for name, address in self.servers.items():
            config = yaml.safe_load((EXAMPLE / "patroni.yml").read_text())
            config |= {"name": name, "restapi": dict.fromkeys(config["restapi"], next(free))}
            config["bootstrap"]["initdb"].append("no-sync")
            config["postgresql"] |= {
                "listen": address,
                "connect_address": address,
                "data_dir": str(self.data / name),
                "pgpass": str(self.data / f"{name}.pgpass"),
                "bin_dir": str(programs),
                "basebackup": [{"checkpoint": "fast"}, "no-sync"],
            }
            config["postgresql"]["parameters"] |= {"fsync": "off", "shared_buffers": "16MB"}
            (home / f"{name}.yml").write_text(yaml.safe_dump(config))

    def start(self, *names: int | str) -> None:
        """Start nodes by id, and members by name."""
        for name in names:
            path = self.home / str(name)
            if name in NODES:
                arguments = ["-c", SERVE, f"{path}.ahead", "serve", f"{path}.toml"]
            else:
                arguments = [EXAMPLE / "dcs.py", "patroni", f"{path}.yml"]
            with path.with_suffix(".log").open("a") as log:
                self.processes[name] = subprocess.Popen(
                    [sys.executable, *arguments],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    cwd=self.data,
                    env=self.variables,
                    process_group=0,
                )

    def crash(self, *names: int | str) -> None:
        """Kill nodes, and members with their servers."""
        for name in names:
            with self.processes.pop(name) as process, suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            if server := PostmasterProcess.from_pidfile(str(self.data / str(name))):
                # Like SIGKILL, this needs crash recovery, but it leaks no shared memory.
                with suppress(psutil.NoSuchProcess):
                    server.send_signal(signal.SIGQUIT)
                    progress.until(lambda server=server: server.status() == psutil.STATUS_ZOMBIE)

    def set_clock_ahead(self, node: int) -> None:
        (self.home / f"{node}.ahead").touch()

    def log(self, name: int | str) -> str:
        return (self.home / f"{name}.log").read_text()

    def _run(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, *map(str, arguments)]
        return progress.run(command, env=self.variables, capture_output=True, text=True)

    def trioraft(self, *arguments: str):
        return json.loads(self._run("-m", "trioraft", *arguments, "--json").stdout)

    def patronictl(self, *arguments: str) -> str:
        ran = self._run(EXAMPLE / "dcs.py", "patronictl", "-c", self.home / "pg1.yml", *arguments)
        assert (ran.returncode, ran.stderr) == (0, "")
        return ran.stdout

    def sql(self, name: str, statement: str) -> list | None:
        """Return the first column of the result, or None if the server is unavailable."""
        url = f"postgresql://postgres:{self.password}@{self.servers[name]}/postgres"
        with (
            suppress(psycopg2.OperationalError),
            closing(psycopg2.connect(url, connect_timeout=10)) as connection,
        ):
            connection.autocommit = True
            cursor = connection.cursor()
            cursor.execute(statement)
            return [row[0] for row in cursor] if cursor.description else []
        return None

    def primary(self) -> str | None:
        """Return the member that accepts writes, and check that there are not two."""
        # Asking the first again tells an overlap from a handover between the two questions.
        asked = (*MEMBERS, MEMBERS[0])
        found = [name for name in asked if self.sql(name, "SELECT pg_is_in_recovery()") == [False]]
        assert len(found) < len(asked), "both servers are primaries"
        return found[-1] if found else None
