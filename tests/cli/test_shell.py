"""The commands that use replicated objects, against three nodes."""

from __future__ import annotations

import io
import json
import math
import os
import pty
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import pytest
import trio

import trioraft
from tests.support import ROOT, progress
from tests.support.cli.kit import Ran, run
from tests.support.cli.shell_kit import Nodes, three_nodes
from trioraft.cli import main
from trioraft.client._group import RemoteGroup
from trioraft.objects import Map
from trioraft.wire import RequestKind

from .shell_nodes import Order

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    with three_nodes(tmp_path_factory.mktemp("nodes")) as started:
        yield started


def with_map(nodes: Nodes, work, name="kv", kind=Map):
    async def client():
        with progress.fail_if_stalled():
            async with trioraft.connect(nodes.addresses, cluster_id="demo") as cluster:
                return await work(await cluster.find_group(name, kind))

    return trio.run(client)


def strict(text: str):
    return json.loads(text, parse_constant=lambda name: pytest.fail(f"{name} is not JSON"))


# --- maps -----------------------------------------------------------------------------------------


def test_put_get_and_delete(nodes: Nodes) -> None:
    assert nodes.run("put", "a", "007") == Ran(0, "OK\n", "")
    assert nodes.run("get", "a") == Ran(0, "007\n", "")
    assert nodes.run("get", "a", "-n").out == "007"
    assert with_map(nodes, lambda store: store.get("a")) == "007"
    assert nodes.run("delete", "a") == Ran(0, "1\n", "")
    assert nodes.run("delete", "a") == Ran(0, "0\n", "")
    assert nodes.run("get", "a") == Ran(3, "", "trioraft: there is no key 'a'\n")
    missing = nodes.run("get", "a", "--json")
    assert (missing.code, missing.document["value"]) == (3, None)
    assert nodes.run("put", "a", "--ttl", "0.001", "--", "-5").code == 0
    progress.until(lambda: nodes.run("get", "a").code == 3)


def test_conditional_writes(nodes: Nodes) -> None:
    version = nodes.run("put", "cas", "1", "--if-version", "0", "--json").document["key_version"]
    assert nodes.run("put", "cas", "2", "--if-version", "0").code == 1
    assert nodes.run("delete", "cas", "--if-version", str(version + 1)).code == 1
    assert nodes.run("get", "cas", "--json").document["key_version"] == version
    assert nodes.run("put", "cas", "3", "--if-version", str(version)).code == 0
    assert nodes.run("get", "cas").out == "3\n"


def test_counters_and_expiry(nodes: Nodes) -> None:
    for words in ["ttl", "n/1"], ["touch", "n/1", "5"], ["put", "n/1", "1", "--keep-ttl"]:
        assert nodes.run(*words) == Ran(3, "", "trioraft: there is no key 'n/1'\n")
    assert nodes.run("increment", "n/1", "--ttl", "1h") == Ran(0, "1\n", "")
    assert nodes.run("increment", "n/1", "--by", "-3", "--json").document["value"] == -2
    assert nodes.run("put", "n/1", "text", "--keep-ttl").code == 0
    assert nodes.run("put", "n/1", "text", "--keep-ttl", "--ttl=1").code == 2
    assert "not an integer" in nodes.run("increment", "n/1").err
    assert nodes.run("touch", "n/1", "1", "--if-version=0").code == 1
    assert 3000 < float(nodes.run("ttl", "n/1").out) <= 3601
    assert nodes.run("touch", "n/1", "never").code == 0
    assert nodes.run("ttl", "n/1").out == "never\n"
    assert strict(nodes.run("ttl", "n/1", "--json").out)["ttl"] is None
    assert nodes.run("call", "kv", "increment", "n/2").out == "1\n"
    assert nodes.run("delete", "--prefix", "n/") == Ran(0, "2\n", "")


def test_an_ephemeral_key_ends_with_its_command(nodes: Nodes) -> None:
    with nodes.start("put", "web/1", "old", "--ephemeral", "--ttl=6") as old:
        assert progress.read_line(old) == b"OK\n"
        with nodes.start("put", "web/1", "new", "--ephemeral", "--ttl=1h") as new:
            assert progress.read_line(new) == b"OK\n"
            progress.until(lambda: old.poll() is not None)
            assert (old.returncode, nodes.run("get", "web/1").out) == (1, "new\n")
            new.terminate()
            progress.until(lambda: new.poll() is not None)
    assert (new.returncode, nodes.run("get", "web/1").code) == (0, 3)


def test_other_maps_are_selected_by_name_or_id(nodes: Nodes) -> None:
    groups = nodes.run("list-groups", "--json").document["groups"]
    ids = {row["name"]: str(row["id"]) for row in groups}
    assert sorted(ids) == ["1042", "books", "kv", "locks", "shop", "users"]
    assert nodes.run("put", "--map", "users", "ada", "x").code == 0
    assert nodes.run("get", "--group", ids["users"], "ada").out == "x\n"
    assert nodes.run("get", "ada").code == 3
    assert nodes.run("put", "--map", "name:1042", "ada", "y").code == 0
    assert nodes.run("get", "--map", ids["1042"], "ada").out == "y\n"
    mistyped = nodes.run("put", "--map", "userz", "ada", "x")
    assert (mistyped.code, "userz" in mistyped.err) == (2, True)
    assert "userz" not in nodes.run("list-groups").out
    for words in (["put", "a", "b"], ["get", "a"]):
        wrong = nodes.run(*words, "--map", "7")
        assert wrong.code == 2
        assert "group 7 is a Counter, and this command needs a Map" in wrong.err


def test_json_keeps_every_serializable_value(nodes: Nodes) -> None:
    value = {
        "bytes": b"\xff\x00",
        "floats": [math.nan, math.inf, -math.inf, 1.0],
        "keys": {1: "int", "1": "text", None: 2**64 - 1, b"k": True},
        "lookalike": {"$bytes": "text"},
    }
    with_map(nodes, lambda store: store.put("all", value))
    shown = strict(nodes.run("get", "all", "--json").out)["value"]
    assert shown["bytes"] == {"$bytes": "/wA="}
    assert strict(nodes.run("get", "all").out) == shown
    assert nodes.run("put", "copy", "--type", "json", json.dumps(shown)).code == 0
    assert repr(with_map(nodes, lambda store: store.get("copy"))) == repr(value)


@pytest.mark.parametrize(
    ("words", "stdin", "text"),
    [
        (["k", "{", "--type=json"], b"", "not valid JSON"),
        (["k", "NaN", "--type=json"], b"", '{"$float": "nan"}'),
        (["k", '{"$bytes": "?"}', "--type=json"], b"", "not valid JSON"),
        (["k", '{"$dict": [[[], 1]]}', "--type=json"], b"", "not valid JSON"),
        (["k", "null", "--type=json"], b"", "cannot store null"),
        (["k"], b"\xff", "--type bytes"),
        (["k"], b"", "give a VALUE"),
        (["", "v"], b"", "cannot be empty"),
        (["\udcff", "v"], b"", "not UTF-8"),
        (["k", "v", "--ttl=0"], b"", "not a number of seconds"),
    ],
)
def test_bad_values_are_rejected(nodes, monkeypatch, words, stdin, text) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin)))
    ran = nodes.run("put", *words)
    assert (ran.code, ran.out) == (2, "")
    assert text in ran.err


def test_a_pipe_is_exact_and_a_terminal_is_escaped(nodes, monkeypatch, capsysbinary) -> None:
    data = bytes(range(256))
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))
    assert nodes.run("put", "esc/bytes", "--type", "bytes").code == 0
    assert nodes.run("put", "esc/\x1b]", "é\x1b[2J\r\n\x9b").code == 0
    assert main(["get", nodes.option, "esc/bytes"]) == 0
    assert capsysbinary.readouterr().out == data
    assert main(["get", nodes.option, "esc/\x1b]"]) == 0
    assert capsysbinary.readouterr().out == "é\x1b[2J\r\n\x9b\n".encode()

    ours, theirs = pty.openpty()
    with os.fdopen(theirs, "w", encoding="utf-8") as terminal, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", terminal)
        assert main(["get", nodes.option, "esc/\x1b]"]) == 0
        assert main(["scan", nodes.option, "esc/"]) == 0
        assert main(["sql", nodes.option, "books", "SELECT title FROM books"]) == 0
        shown = b""
        while not shown.endswith(b"a\\x1bb\r\n"):
            shown += os.read(ours, 4096)
    os.close(ours)
    lines = shown.decode().split("\r\n")
    assert lines[:3] == [r"é\x1b[2J\r", r"\x9b", "esc/\\x1b]\té\\x1b[2J\\r\\n\\x9b"]
    assert all(part.isprintable() for line in lines for part in line.split("\t"))


def test_scan_reads_all_pages(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trioraft.cli._map._PAGE", 4)
    keys = [f"page/{number:02}" for number in range(10)]

    async def fill(store):
        for number, key in enumerate(keys):
            await store.put(key, number)

    with_map(nodes, fill)
    assert nodes.run("scan", "page/").out == "".join(f"{k}\t{n}\n" for n, k in enumerate(keys))
    first = nodes.run("scan", "page/", "--json", "--limit", "5").document
    assert [item["value"] for item in first["items"]] == [0, 1, 2, 3, 4]
    rest = nodes.run("scan", "page/", "--keys-only", "--after", first["next"])
    assert rest.out.split() == keys[5:]
    nothing = nodes.run("scan", "nothing", "--json").document
    assert (nothing["items"], nothing["next"]) == ([], None)


@pytest.mark.parametrize("end", ["interrupt", "close"])
def test_watch_flushes_and_ends_cleanly(nodes: Nodes, end: str) -> None:
    after = str(nodes.run("scan", "w/", "--json").document["map_version"])
    with nodes.start("watch", "w/", "--after", after) as watch:
        nodes.run("put", "other", "0")
        nodes.run("put", "w/a", "1")
        assert progress.read_line(watch) == b"put\tw/a\t1\n"
        nodes.run("delete", "w/a")
        assert progress.read_line(watch) == b"delete\tw/a\n"
        watch.send_signal(signal.SIGINT) if end == "interrupt" else watch.stdout.close()
        assert progress.wait(watch) == (130 if end == "interrupt" else 141)
        assert watch.stderr.read() == b""
    lines = nodes.run("watch", "w/", "--after", after, "--limit", "2", "--json").out.splitlines()
    assert [(row["event"], row["value"]) for row in map(strict, lines)] == [
        ("put", "1"),
        ("delete", None),
    ]


def test_records_are_shown_and_written_as_json(nodes: Nodes) -> None:
    order = Order(UUID(int=1), Decimal("19.90"))
    with_map(nodes, lambda store: store.put("order", order), kind=Map[Order])
    shown = nodes.run("get", "order").out
    assert json.loads(shown) == {"id": str(order.id), "total": "19.90"}
    assert nodes.run("scan", "order").out == f"order\t{shown}"
    assert nodes.run("put", "typed", "--type=json", shown).code == 0
    assert with_map(nodes, lambda store: store.get("typed"), kind=Map[Order]) == order


def test_a_finished_record_survives_a_copy_and_is_validated_after_an_edit(nodes: Nodes) -> None:
    @dataclass
    class Upload:
        path: Path

        def __post_init__(self):
            self.path = "uploads" / self.path

    upload = Upload(Path("a"))
    with_map(nodes, lambda store: store.put("upload", upload), kind=Map[Upload])
    shown = nodes.run("get", "upload").out
    for text, expected in [(shown, upload), (shown.replace("uploads/a", "b"), Upload(Path("b")))]:
        assert nodes.run("put", "moved", "--type=json", text).code == 0
        assert with_map(nodes, lambda store: store.get("moved"), kind=Map[Upload]) == expected


# --- call -----------------------------------------------------------------------------------------


def test_call_runs_commands_and_queries(nodes: Nodes) -> None:
    assert nodes.run("call", "shop", "sell", "2") == Ran(0, '[2, "none"]\n', "")
    ran = nodes.run("call", "shop", "sell", "--json", "count=3", 'note="a=1"')
    assert ran.document == {"version": 1, "result": [5, "a=1"], "error": None}
    assert nodes.run("call", "shop", "total").out == "5\n"
    assert nodes.run("call", "7", "add", "-4").out == "-4\n"
    assert nodes.run("call", "shop", "echo", "null").out == ""
    assert nodes.run("call", "shop", "echo", "a b=c").out == "a b=c\n"
    order = {"id": str(UUID(int=1)), "total": "19.90"}
    doubled = nodes.run("call", "shop", "double", json.dumps(order)).out
    assert json.loads(doubled) == order | {"total": "39.80"}


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        (["sel"], 2, "sell(count, note); double(order); total()"),
        (["sell"], 2, "missing a required argument: 'count'"),
        (["sell", "two"], 2, "count"),
        (["sell", "count=1", "count=2"], 2, "given twice"),
        (["double", '{"id": "x", "total": "1"}'], 2, "order.id"),
        (["double", '{"id": '], 2, "argument 1 is not valid JSON"),
        (["sell", "101"], 1, "sell() raised SoldOutError: only 100 left"),
        (["sell", "0"], 1, "sell() raised ValueError: nothing to sell"),
    ],
)
def test_call_reports_errors(nodes: Nodes, words, code, text) -> None:
    ran = nodes.run("call", "shop", *words)
    assert (ran.code, ran.out) == (code, "")
    assert text in ran.err
    if code == 1:
        error = nodes.run("call", "shop", *words, "--json").document["error"]
        assert f"{error['class']}: {error['text']}" in text


def test_call_applies_a_command_once_if_its_response_is_lost(nodes: Nodes, monkeypatch) -> None:
    ask, lost = RemoteGroup.ask, []

    async def lose_first_result(group, route, kind, payload):
        answer = await ask(group, route, kind, payload)
        if kind is RequestKind.SESSION and b"incr" in payload and not lost:
            lost.append(answer)
            raise trioraft.OutcomeUnknownError("the connection closed")
        return answer

    before = int(nodes.run("call", "shop", "increment").out)
    monkeypatch.setattr(RemoteGroup, "ask", lose_first_result)
    assert nodes.run("call", "shop", "increment").out == f"{before + 1}\n"
    assert len(lost) == 1


def test_a_write_without_a_response_has_its_own_exit_code(nodes: Nodes, monkeypatch) -> None:
    async def never_respond(*_):
        await trio.sleep_forever()

    monkeypatch.setattr(RemoteGroup, "ask", never_respond)
    ran = nodes.run("put", "k", "v", "--timeout=1")
    assert (ran.code, "may or may not be applied" in ran.err) == (4, True)


# --- SQL ------------------------------------------------------------------------------------------


def test_sql_reads(nodes: Nodes) -> None:
    query = "SELECT title, price, cover, NULL AS x FROM books WHERE id = ?"
    assert nodes.run("sql", "books", query, "1") == Ran(0, "Emma\t9.5\tx'00ff'\tNULL\n", "")
    document = nodes.run("sql", "books", query, "--json", "1").document
    assert document["columns"] == ["title", "price", "cover", "x"]
    assert document["rows"] == [["Emma", 9.5, {"$bytes": "AP8="}, None]]
    assert nodes.run("sql", "books", "SELECT id FROM books WHERE title = :t", "t=Emma").out == "1\n"
    assert nodes.run("sql", "books", "SELECT * FROM words('raft')").out == "raft consensus\n"
    assert "cover" in nodes.run("sql", "books", "PRAGMA table_info(books)").out
    assert "books\n" in nodes.run("sql", "books", "SELECT name FROM sqlite_master").out
    assert "no such table: nope" in nodes.run("sql", "books", "SELECT * FROM nope").err
    assert "bindings" in nodes.run("sql", "books", "SELECT ?").err
    assert "needs a ReplicatedDatabase" in nodes.run("sql", "kv", "SELECT 1").err


@pytest.mark.parametrize(
    "statement",
    [
        "DELETE FROM books",
        "WITH one AS (SELECT 1) UPDATE books SET price = 0 RETURNING id",
        "INSERT INTO words VALUES ('x')",
        "DROP TABLE books",
        "CREATE TEMP TABLE t (x)",
        "ATTACH '{directory}/other.db' AS other",
        "VACUUM INTO '{directory}/copy.db'",
        "PRAGMA query_only = OFF",
        "COMMIT",
        "SELECT * FROM trioraft_state",
    ],
)
def test_sql_only_reads_the_applications_tables(nodes, tmp_path: Path, statement: str) -> None:
    ran = nodes.run("sql", "books", statement.format(directory=tmp_path))
    assert (ran.code, ran.out) == (1, "")
    assert "may only read" in ran.err
    assert nodes.run("sql", "books", "SELECT count(*), sum(price) FROM books").out == "2\t9.5\n"
    assert list(tmp_path.iterdir()) == []


def test_sql_is_bounded_in_size_and_time(nodes: Nodes) -> None:
    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT {} FROM n"
    assert "LIMIT" in nodes.run("sql", "books", endless.format("zeroblob(9999)")).err
    ran = nodes.run("sql", "books", endless.format("count(*)"), "--timeout", "0.2")
    assert (ran.code, "no response within 0.2 s" in ran.err) == (2, True)
    assert nodes.run("sql", "books", "SELECT 1").out == "1\n"


# --- lock -----------------------------------------------------------------------------------------


def test_lock_passes_the_token_the_arguments_and_the_status(nodes: Nodes, capfd) -> None:
    script = 'echo "$TRIORAFT_FENCING_TOKEN" "$@"; exit 42'
    assert nodes.run("lock", "a", "--", "sh", "-c", script, "sh", "--", "--json").code == 42
    token, *words = capfd.readouterr().out.split()
    assert words == ["--", "--json"]
    assert main(["lock", nodes.option, "a", "--json", "--", "sh", "-c", "echo x; kill $$"]) == 143
    out, err = capfd.readouterr()
    assert (json.loads(out)["outcome"], err) == ("finished", "x\n")
    assert json.loads(out)["token"] > int(token)
    assert nodes.run("lock", "a", "--", "./no-such-program").code == 127
    assert nodes.run("lock", "a", "--", "/").code == 126
    assert nodes.run("lock", "a", "--group", "kv", "--", "true").code == 125
    assert nodes.run("lock", "a", "echo", "--", "true").code == 2


def test_lock_excludes_others_and_forwards_signals(nodes: Nodes, tmp_path: Path) -> None:
    script = "trap 'exit 7' TERM; echo held; read _"
    with nodes.start("lock", "b", "--", "sh", "-c", script) as holder:
        assert progress.read_line(holder) == b"held\n"
        assert nodes.run("lock", "b", "--timeout=0", "--", "true").code == 124
        assert nodes.run("lock", "b", "--timeout=0.5", "--", "touch", tmp_path / "x").code == 124
        assert not (tmp_path / "x").exists()
        holder.terminate()
        assert progress.wait(holder) == 7
    assert nodes.run("lock", "b", "--timeout=60", "--", "true").code == 0, "it was released"


def test_a_revoked_lock_stops_its_command(nodes: Nodes) -> None:
    with nodes.start("lock", "r", "--ttl=3", "--", "sh", "-c", "echo held; read _") as holder:
        assert progress.read_line(holder) == b"held\n"
        assert nodes.run("call", "locks", "revoke", "r").code == 0
        assert progress.wait(holder) == 123


def test_an_outage_does_not_exit_like_a_taken_lock(nodes: Nodes, monkeypatch) -> None:
    ask = RemoteGroup.ask

    async def partitioned(group, route, kind, payload):
        if b"_acquire" in payload:
            await trio.sleep_forever()
        return await ask(group, route, kind, payload)

    monkeypatch.setattr(RemoteGroup, "ask", partitioned)
    assert nodes.run("lock", "o", "--timeout=0", "--", "true").code == 125


@pytest.mark.slow
def test_the_command_does_not_survive_a_killed_lock_process(nodes: Nodes) -> None:
    with nodes.start("lock", "c", "--", "sh", "-c", "sleep 600 & echo held; wait") as holder:
        assert progress.read_line(holder) == b"held\n"
        holder.kill()
        assert progress.communicate(holder)[0] == b"", "every process has closed the pipe"


@pytest.mark.slow
def test_the_command_is_dead_before_the_next_holder_starts(nodes, monkeypatch, tmp_path) -> None:
    ask, pid, waiters = RemoteGroup.ask, tmp_path / "pid", []

    async def partitioned(group, route, kind, payload):
        if b"_renew" not in payload and b"_leave" not in payload:
            return await ask(group, route, kind, payload)
        if not waiters:
            check = f"test -s {pid} && ! kill -0 $(cat {pid})"
            waiters.append(stack.enter_context(nodes.start("lock", "e", "--", "sh", "-c", check)))
        return await trio.sleep_forever()

    monkeypatch.setattr(RemoteGroup, "ask", partitioned)
    with ExitStack() as stack:
        script = f"trap '' TERM; echo $$ > {pid}; exec sleep 600"
        assert nodes.run("lock", "e", "--ttl=3", "--", "sh", "-c", script).code == 123
        assert progress.wait(waiters[0]) == 0


@pytest.mark.slow
@pytest.mark.parametrize("platform", ["win32", "darwin"])
def test_the_commands_need_no_linux(nodes: Nodes, platform: str) -> None:
    site = ROOT / "tests" / "platforms" / "site"
    env = os.environ | {"PRETEND_PLATFORM": platform, "PYTHONPATH": f"{site}{os.pathsep}{ROOT}"}
    for words, code, out in (
        (["put", platform, "1"], 0, b"OK\n"),
        (["watch", platform, "--after=0", "--limit=1"], 0, f"put\t{platform}\t1\n".encode()),
        (["lock", platform, "--", "sh", "-c", "exit 7"], 7, b""),
    ):
        with nodes.start(*words, env=env) as process:
            assert (*progress.communicate(process), process.returncode) == (out, b"", code)


@pytest.mark.slow
def test_the_command_can_use_the_terminal(nodes: Nodes) -> None:
    ours, theirs = pty.openpty()
    words = ("d", "--", "sh", "-c", 'read word; echo "got $word"; read _')
    with nodes.start("lock", *words, preexec_fn=lambda: os.login_tty(theirs)) as holder:
        os.write(ours, b"it\n")
        shown = b""
        while b"got it" not in shown:
            shown += os.read(ours, 100)
        os.write(ours, b"\x1a\x03")  # Ctrl-Z is ignored, and Ctrl-C reaches the command
        assert progress.wait(holder) == 130
    os.close(ours)
    os.close(theirs)


# --- failures, with clusters of their own ---------------------------------------------------------


@pytest.mark.slow
def test_tls_limited_rights_and_dead_nodes(tmp_path: Path, monkeypatch) -> None:
    authority = tmp_path / "authority"
    assert run("certificates", "init", authority, "--cluster", "demo").code == 0
    for node_id in "123":
        assert run("certificates", "add-node", authority, "--node", node_id).code == 0
    for name in ("reader", "writer"):
        assert run("certificates", "add-client", authority, "--name", name).code == 0
    reader, writer = (f"--certificates={authority}/client-{n}" for n in ("reader", "writer"))
    with three_nodes(tmp_path) as nodes:
        assert nodes.run("put", writer, "a", "1") == Ran(0, "OK\n", "")
        assert nodes.run("put", reader, "a", "2").code == 2
        assert nodes.run("get", writer, "--map", "users", "a").code == 2
        assert "--certificates" in nodes.run("get", "a").err
        for words in ["increment", "n"], ["touch", "n", "1h"], ["delete", "--prefix", "n"]:
            assert [nodes.run(*words, who).code for who in (reader, writer)] == [2, 0]
        assert nodes.run("ttl", reader, "a").out == "never\n"
        assert nodes.run("put", writer, "n", "1", "--ttl=0.001").code == 0
        progress.until(lambda: nodes.run("get", reader, "n").code == 3)

        nodes.stop(1)
        assert nodes.run("put", writer, "b", "2").code == 0
        assert nodes.run("call", writer, "shop", "sell", "1").code == 0
        assert nodes.run("call", reader, "shop", "sell", "1").code == 2
        assert nodes.run("call", reader, "shop", "total").out == "1\n"
        assert nodes.run("scan", reader).out == "a\t1\nb\t2\n"
        assert nodes.run("sql", reader, "books", "SELECT count(*) FROM books").out == "2\n"

        # The shell exits at SIGTERM, but its child ignores that.
        script = "(trap '' TERM; echo held; exec sleep 600) & trap 'echo term; exit' TERM; wait"
        with nodes.start("lock", writer, "--ttl=3", "a", "--", "sh", "-c", script) as holder:
            assert progress.read_line(holder) == b"held\n"
            # Node 2 stops once the watch has printed its first change.
            monkeypatch.setattr("trioraft.cli._map._LEADER_INTERVAL", 0.1)
            monkeypatch.setattr("trioraft.cli._map.print_row", lambda *_: nodes.stop(2))
            assert nodes.run("watch", reader, "b", "--after=0", "--timeout=3").code == 2
            out, err = progress.communicate(holder)
            assert (holder.returncode, out) == (123, b"term\n")
            assert b"was lost" in err
        assert nodes.run("get", reader, "a", "--timeout=0.3").code == 2


def test_version() -> None:
    assert run("--version").out.startswith("trioraft ")
    assert run("--version", "--json").document["feature_level"] >= 2
