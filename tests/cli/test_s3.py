"""Backups to and from ``s3://``, against moto's server on loopback."""

from __future__ import annotations

import os
import random
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import trio

import trioraft
from tests.support import progress
from tests.support.cli.faulty_bucket import Bucket, Request, open_bucket
from tests.support.cli.kit import Ran, run
from trioraft import ConfigError, StorageError
from trioraft.cli import _s3
from trioraft.objects import Map

pytestmark = pytest.mark.real

# With a session token, moto looks for a key among those of roles, unless it has this prefix.
KEY, SECRET, TOKEN = "AKIA-test-key", "test-secret", "test-token"


def free_ports(wanted: int) -> list[int]:
    with ExitStack() as stack:
        bound = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(wanted)]
        return [each.getsockname()[1] for each in bound]


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    """Dummy keys, and an endpoint on loopback that refuses connections."""
    for name in list(os.environ):
        if name.startswith("AWS_") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{closed.getsockname()[1]}")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY)
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        (tmp_path / "tmp").mkdir()
        monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
        monkeypatch.setattr(_s3, "_RETRIES", 0)
        monkeypatch.setattr(_s3, "_RETRY_SECONDS", 0)
        yield


@pytest.fixture
def server(environment: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The process of an S3 server with the bucket ``backups``."""
    if not find_spec("moto"):
        pytest.skip("needs an S3 server: install the dependency group `test-full`")
    command = [sys.executable, "-P", Path(__file__).with_name("s3_server.py"), KEY, SECRET]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            port = int(progress.read_line(process))
            monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{port}")
            yield process
        finally:
            process.kill()


def stored_names() -> list[str]:
    """List the bucket without the code under test."""
    from obstore.store import S3Store

    store = S3Store("backups", client_options={"allow_http": True})
    return [each["path"] for each in store.list().collect()]


def node(cluster_id: str, home: Path, address: str) -> Any:
    return trioraft.open_manager(
        node_id=1,
        cluster_id=cluster_id,
        storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=home)),
        transport=trioraft.TcpTransport(),
        server=trioraft.RpcServerConfig(bind_addr=address),
        addresses={1: address},
    )


def upload(url: str, data: bytes, meanwhile: Any = lambda: None) -> None:
    async def work() -> None:
        async with _s3.local_target(url) as path:
            await trio.Path(path).write_bytes(data)
            await trio.to_thread.run_sync(meanwhile)

    trio.run(work)


def download(url: str) -> bytes:
    async def work() -> bytes:
        async with _s3.local_sources([url]) as [path]:
            return await trio.Path(path).read_bytes()

    return trio.run(work)


@pytest.mark.processes
def test_a_cluster_is_backed_up_verified_and_restored(server: Any, tmp_path: Path) -> None:
    url, address = "s3://backups/daily/ä b+c.backup", f"127.0.0.1:{free_ports(1)[0]}"

    async def back_up() -> list[Ran]:
        with progress.fail_if_stalled():
            async with node("old", tmp_path / "old", address) as manager:
                await manager.add_group(1, store := Map(), members={1})
                await store.put("key", "value")
                return [await trio.to_thread.run_sync(run, "backup", address, url) for _ in "12"]

    async def read() -> Any:
        with progress.fail_if_stalled():
            async with node("new", tmp_path / "new", address) as manager:
                await manager.add_group(1, store := Map(), members={1})
                return await store.get("key")

    first, second = trio.run(back_up)
    assert (first.code, first.err, f"{url}: 1 group" in first.out) == (0, "", True)
    assert (second.code, f"{url}: the object already exists" in second.err) == (1, True)
    assert stored_names() == ["daily/ä b+c.backup"]
    assert run("backup", "--verify", url, "--json").document["files"][0]["file"] == url
    into = "--into", f"1={tmp_path / 'new'}"
    ran = run("restore", url, "--cluster", "new", *into)
    assert (ran.code, ran.out.startswith(f"{url}: 1 group")) == (0, True)
    assert trio.run(read) == "value"
    upload("s3://backups/other", b"not a backup" * 10)
    assert "s3://backups/other: this is not a" in run("restore", "s3://backups/other", *into).err
    assert not [*(tmp_path / "tmp").iterdir()]


@pytest.mark.processes
def test_errors_name_the_cause_and_no_secret(server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    for url, changed, expected in [
        ("s3://nothing/a", {}, "the bucket does not exist"),
        ("s3://backups/a", {}, "the bucket has no such object"),
        ("s3://backups/a", {"AWS_ACCESS_KEY_ID": f"{KEY}-2"}, "check AWS_ACCESS_KEY_ID"),
        ("s3://backups/a", {"AWS_SECRET_ACCESS_KEY": f"{SECRET}-2"}, "the secret key is wrong"),
        ("s3://backups/a", {"AWS_SESSION_TOKEN": TOKEN}, "AWS_SESSION_TOKEN"),
    ]:
        with monkeypatch.context() as patch:
            for name, value in changed.items():
                patch.setenv(name, value)
            ran = run("backup", "--verify", url)
        assert (ran.code, expected in ran.err) == (2, True), ran.err
        assert "test-" not in ran.out + ran.err


@pytest.mark.processes
def test_large_objects_races_and_failed_uploads(server: Any) -> None:
    data = random.Random(1).randbytes(2 * _s3.PART_BYTES + 1)
    upload("s3://backups/large", data)
    assert download("s3://backups/large") == data

    with pytest.raises(StorageError, match="already exists") as lost:
        upload("s3://backups/race", data, lambda: upload("s3://backups/race", b"first"))
    assert download("s3://backups/race") == b"first"

    def end_server() -> None:
        assert stored_names() == ["large", "race"]
        server.kill()
        server.wait()

    with pytest.raises(StorageError, match="cannot be reached") as failed:
        upload("s3://backups/failed", data, end_server)
    for error in (lost, failed):
        assert Path(str(error.value).partition("The backup is kept in ")[2]).read_bytes() == data


def test_an_unreachable_server_is_named() -> None:
    ran = run("backup", "--verify", "s3://backups/a")
    assert (ran.code, f"{os.environ['AWS_ENDPOINT_URL']} cannot be reached" in ran.err) == (2, True)


@pytest.mark.parametrize(
    "url", ["s3://backups", "s3://backups/", "s3:/backups/a", "s3://b/a//c", f"s3://a:{SECRET}@b/c"]
)
def test_a_malformed_url_is_rejected(url: str) -> None:
    ran = run("backup", "--verify", url)
    assert (ran.code, "s3://BUCKET/NAME" in ran.err, SECRET in ran.err) == (2, True, False)


def test_a_missing_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "obstore.store", None)
    assert "pip install 'trioraft[s3]'" in run("backup", "--verify", "s3://backups/a").err


def test_the_environment_is_checked() -> None:
    with pytest.raises(ConfigError, match="set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"):
        _s3.check_credentials({"AWS_EC2_METADATA_DISABLED": "true"})
    with pytest.raises(ConfigError, match="set AWS_SECRET_ACCESS_KEY"):
        _s3.check_credentials({"AWS_ACCESS_KEY_ID": KEY})
    with pytest.raises(ConfigError, match="AWS_ACCESS_KEY_ID contains a line break"):
        _s3.check_credentials({"AWS_ACCESS_KEY_ID": f"{KEY}\n", "AWS_SECRET_ACCESS_KEY": SECRET})
    with pytest.raises(ConfigError, match="without a user or password") as error:
        _s3.find_endpoint({"AWS_ENDPOINT_URL": f"http://a:{SECRET}@127.0.0.1"})
    assert SECRET not in str(error.value)


# --- faults ---------------------------------------------------------------------------------------


@pytest.fixture
def bucket(environment: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bucket]:
    with open_bucket() as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setattr(_s3, "_RETRY_SECONDS", 60)
        yield server


def test_an_upload_has_a_checksum(bucket: Bucket, monkeypatch: pytest.MonkeyPatch) -> None:
    upload("s3://backups/a", b"data")
    monkeypatch.setenv("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required")
    upload("s3://backups/b", b"data")
    assert ["x-amz-checksum-sha256" in each for each in bucket.puts] == [True, False]


def test_retries_are_limited_by_time_and_not_by_number(bucket: Bucket) -> None:
    assert _s3._RETRIES == 0
    bucket.faults += [lambda request: request.fail(503, "SlowDown")] * 2
    upload("s3://backups/a", b"data")
    assert (len(bucket.puts), download("s3://backups/a")) == (3, b"data")


@pytest.mark.parametrize("stored", [b"ours", b"else", None])
def test_a_lost_response(bucket: Bucket, stored: bytes | None) -> None:
    def lose(request: Request) -> None:
        if stored:
            bucket.objects[request.path] = stored
        request.close_connection = True

    bucket.faults.append(lose)
    if stored == b"else":
        with pytest.raises(StorageError, match="already exists"):
            upload("s3://backups/a", b"ours")
    else:
        upload("s3://backups/a", b"ours")
    assert download("s3://backups/a") == (stored or b"ours")


def test_a_slow_upload_is_not_a_stall(bucket: Bucket, monkeypatch: pytest.MonkeyPatch) -> None:
    def take_long(request: Request) -> None:
        time.sleep(1.5)  # the library's timers use the real clock
        request.respond(200, ETag='"1"')

    monkeypatch.setattr(_s3, "_STALL_SECONDS", 1)
    bucket.faults.append(take_long)
    upload("s3://backups/a", bytes(1 << 20))
    assert len(bucket.puts) == 1


def test_empty_variables_are_unset(bucket: Bucket, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("ENDPOINT_URL_S3", "REGION", "SESSION_TOKEN", "CHECKSUM_ALGORITHM"):
        monkeypatch.setenv(f"AWS_{name}", "")
    monkeypatch.setenv("AWS_DEFAULT_REGION", "eu-west-1")
    upload("s3://backups/a", b"data")
    [headers] = bucket.puts
    assert "/eu-west-1/s3/" in headers["authorization"]
    assert ("x-amz-security-token" in headers, os.environ["AWS_REGION"]) == (False, "")


def test_a_server_without_conditional_writes(
    bucket: Bucket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_CONDITIONAL_PUT", "disabled")
    upload("s3://backups/a", b"data")
    assert "if-none-match" not in bucket.puts[0]
    with pytest.raises(StorageError, match="already exists"):
        upload("s3://backups/a", b"more")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("AWS_REGION", "eu-west-1\n"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:99999"),
        ("AWS_CONDITIONAL_PUT", "maybe"),
        ("AWS_CHECKSUM_ALGORITHM", "md4"),
    ],
)
def test_a_wrong_variable_is_named(name: str, value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match=f"^{name} "):
        _s3._Object("s3://backups/a")
