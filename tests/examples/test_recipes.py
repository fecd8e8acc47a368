"""Runs the modules and commands of docs/recipes.md."""

from __future__ import annotations

import asyncio
import http.client
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from importlib import import_module
from importlib.util import find_spec

import pytest

import trioraft
from tests.support import progress
from tests.support.dev_cluster import open_terminal
from tests.support.pages import blocks, commands
from trioraft.objects import LockUnreachableError

pytestmark = pytest.mark.real

PAGE = "recipes.md"
MODULES = {block.code.split()[1]: block.code for block in blocks(PAGE, "python")}
*SETUP, BEAT, GUNICORN = commands(PAGE)

TASKS = """\
import os, celery
app = celery.Celery(broker="memory://")
app.conf.beat_schedule = {"tick": {"task": "tick", "schedule": 0.1}}

@celery.signals.before_task_publish.connect
def record(**_):
    with open("sent", "a") as sent:
        print(os.environ["TRIORAFT_FENCING_TOKEN"], file=sent)
"""

WSGI = """\
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.urls import path
import views
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"])
urlpatterns = [path("", views.search)]
application = get_wsgi_application()
"""


def needs(*names):
    return pytest.mark.skipif(not all(map(find_spec, names)), reason=f"needs {' and '.join(names)}")


@pytest.fixture(autouse=True)
def _modules(tmp_path, monkeypatch):
    for name, code in (MODULES | {"tasks.py": TASKS, "wsgi.py": WSGI}).items():
        (tmp_path / name).write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for name in MODULES:
        sys.modules.pop(name.removesuffix(".py"), None)


@pytest.fixture
def server(raft_server):
    server = raft_server()
    for *_, name, kind in SETUP:
        server.client.create_group(name, getattr(trioraft.objects, kind))
    return server


@pytest.fixture
def shared(server):
    module = import_module("shared")
    with closing(module.cluster):
        yield module


@pytest.fixture
def terminal(shared, tmp_path):
    with open_terminal(tmp_path) as terminal:
        terminal.environment |= {"HOME": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path)}
        yield terminal


@needs("celery")
@pytest.mark.processes
def test_one_celery_beat_sends_at_a_time(shared, terminal, tmp_path):
    at = BEAT.index("celery")
    command = ["-m", *BEAT[:at], sys.executable, "-m", *BEAT[at:]]
    (sent := tmp_path / "sent").touch()

    def tokens():
        return [*map(int, sent.read_text().split())]

    first = terminal.start(*command)
    progress.until(tokens)
    terminal.start(*command)
    progress.until(lambda: shared.locks.waiters("beat"))
    assert len({*tokens()}) == 1
    first.terminate()
    progress.until(lambda: sum(token != tokens()[0] for token in tokens()) >= 3)
    assert tokens() == sorted(tokens())


def test_a_daily_job_runs_until_it_has_succeeded(shared):
    run_once, runs = import_module("daily").run_once, []

    def report():
        runs.append("run")
        if len(runs) == 1:
            raise OSError

    with shared.locks.hold("report"):
        run_once(report, 1)
    assert runs == []
    with pytest.raises(OSError):
        run_once(report, 1)
    for day, total in [(1, 2), (1, 2), (2, 3)]:
        run_once(report, day)
        assert len(runs) == total


def test_a_service_registers_again_after_its_key_expired(server, shared):
    discovery = import_module("discovery")

    async def main():
        task = asyncio.create_task(discovery.announce("api", "one:80"))
        assert (await asyncio.to_thread(next, changes)).value == "one:80"
        await asyncio.to_thread(server.advance, 60)
        assert [(await asyncio.to_thread(next, changes)).value for _ in range(2)] == [
            None,
            "one:80",
        ]
        assert await asyncio.to_thread(discovery.addresses, "api") == ["one:80"]
        task.cancel()
        await asyncio.wait([task])

    shared.keys.put("services/api2/two:80", "two:80")
    changes = shared.keys.watch("services/", after=shared.keys.version())
    with trioraft.blocking.timeout(60):
        asyncio.run(main())
    assert discovery.addresses("api") == []


def test_a_rate_limit_has_a_fixed_window_per_user(server, shared):
    is_allowed = import_module("limits").is_allowed
    assert [is_allowed("ada", 2, 1000) for _ in range(3)] == [True, True, False]
    assert is_allowed("bob", 2, 1000)
    server.advance(600)
    assert not is_allowed("ada", 2, 1000)
    server.advance(600)
    assert is_allowed("ada", 2, 1000)


@pytest.mark.processes
def test_an_outage_fails_the_daily_job_but_no_request(tmp_path, monkeypatch):
    with open_terminal(tmp_path) as terminal:
        dev = terminal.dev()
        for command in SETUP:
            terminal.run("-m", *command)
        monkeypatch.setenv("TRIORAFT_NODE", dev.nodes[1]["address"])
        with closing(import_module("shared").cluster):
            dev.process.terminate()
            progress.wait(dev.process)
            assert import_module("limits").is_allowed("ada", limit=0)
            with pytest.raises(LockUnreachableError):
                import_module("daily").run_once(lambda: pytest.fail("the job ran"), 1)


@needs("django", "gunicorn")
@pytest.mark.processes
def test_gunicorn_workers_share_a_limit(shared, terminal):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address, number = listener.getsockname(), listener.fileno()
        forking = "-Wignore::DeprecationWarning"  # Python warns of a fork with threads
        process = terminal.start(forking, "-m", *GUNICORN, f"-bfd://{number}", pass_fds=[number])

    def request(_):
        with closing(http.client.HTTPConnection(*address)) as connection:
            connection.request("GET", "/")
            with connection.getresponse() as response:
                return response.status

    with progress.kill_if_stalled(process), ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(request, range(30))) == [200] * 10 + [429] * 20
    assert shared.keys.get("requests/127.0.0.1") == 30
    process.terminate()
    assert progress.wait(process) == 0
