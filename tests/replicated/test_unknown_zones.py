"""A bad time zone key is a command's result. A host that cannot read its zones stops."""

from __future__ import annotations

import errno
import os
import sys
import zoneinfo
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager
from datetime import datetime
from importlib import resources
from pathlib import Path
from typing import Any, ClassVar
from unittest.mock import patch
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import pytest
import trio

import trioraft
from tests.support.replicated.kit import OneLog
from trioraft import CommandFailedError, Replicated, StateMachine, _bad_arguments, command
from trioraft.objects import ReplicatedDatabase

UTC_FILE = b"TZif" + bytes(32) + (1).to_bytes(4) + (4).to_bytes(4) + bytes(6) + b"UTC\0"

BAD_KEYS = [
    *("Europe/Pariss", "Eur/Paris", "Europe", "Europe/Paris/x", "x" * 300, "x" * 300 + "/y"),
    *("a/" * 5000 + "b", "a." * 5000 + "/b", "a\0/b", "", "/etc", "../x", "__init__/x"),
]


def write_zones(directory: Path) -> None:
    for key in ("Europe/Paris", "America/New_York"):
        (directory / key).parent.mkdir(parents=True)
        (directory / key).write_bytes(UTC_FILE)


@pytest.fixture
def host(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    """Replace the time zone database by one from the ``system``, the ``package``, or ``none``."""
    source, before = getattr(request, "param", "system"), zoneinfo.TZPATH
    system, package = tmp_path / "system", tmp_path / "site" / "tzdata"
    with patch.dict(sys.modules), patch("sys.path", [str(package.parent), *sys.path]):
        for name in [name for name in sys.modules if name.partition(".")[0] == "tzdata"]:
            del sys.modules[name]
        if source == "package":
            write_zones(package / "zoneinfo")
            for directory in [package, *package.glob("**/")]:
                (directory / "__init__.py").touch()
        else:
            sys.modules["tzdata"] = None  # type: ignore[assignment]  # its import fails
        if source == "system":
            write_zones(system)
        zoneinfo.reset_tzpath([str(system)])
        ZoneInfo.clear_cache()
        yield system
    zoneinfo.reset_tzpath(before)
    ZoneInfo.clear_cache()


def check(key: str) -> str:
    try:
        return ZoneInfo(key).key
    except Exception:  # noqa: BLE001  # an application may convert anything
        raise ValueError("unknown time zone") from None


class Zones(Replicated):
    declared_errors = (ValueError,)

    @command
    def checked(self, key: str) -> str:
        return check(key)

    @command
    def unchecked(self, key: str) -> str:
        return ZoneInfo(key).key

    @command
    def out_of_memory(self, key: str) -> None:
        try:
            raise MemoryError
        except MemoryError:
            check(key)

    @command
    def imitated(self, key: str) -> None:
        try:
            raise ModuleNotFoundError(key, name="tzdata")
        except ImportError as error:
            raise ZoneInfoNotFoundError(key) from error


class Table(ReplicatedDatabase, on_connect=lambda db: db.create_function("zone", 1, check)):
    schema: ClassVar = {1: "CREATE TABLE zones (key)"}
    declared_errors = (ValueError,)

    @command
    def checked(self, key: str) -> str:
        return check(key)

    @command
    def in_sql(self, key: str) -> None:
        self.db.execute("INSERT INTO zones VALUES (zone(?))", (key,))


class Raw(StateMachine):
    declared_errors = (ValueError,)

    def apply(self, command: str, context: Any) -> str:
        return check(command)


def is_result(code: Callable[[], object]) -> bool:
    """Whether a replicated object treats the error of `code` as the result of a command."""

    class Runner(Replicated):
        @command
        def run(self) -> None:
            code()

    try:
        Runner().apply(trioraft.objects.Call("run", 1, {}), trioraft.ApplyContext(1, 1, 1, 1))
    except Exception:  # noqa: BLE001  # any exception stops the replica
        return False
    return True


@pytest.mark.parametrize("host", ["system", "package"], indirect=True)
async def test_a_bad_key_is_a_result(host: Path) -> None:
    _bad_arguments.limit_zone_depth()  # as a node does
    OneLog(zones := Zones(), Zones())
    for key in BAD_KEYS:
        with pytest.raises(ValueError, match="unknown time zone"):
            await zones.checked(key)
    for key in BAD_KEYS[:8]:
        with pytest.raises(CommandFailedError):
            await zones.unchecked(key)
    assert await zones.checked("Europe/Paris") == "Europe/Paris"


@pytest.mark.parametrize("host", ["none"], indirect=True)
def test_a_host_without_zones_stops(host: Path) -> None:
    assert not is_result(lambda: check("Europe/Paris"))
    (host / "Etc").mkdir(parents=True)
    for key in ("UTC", "Etc/UTC"):
        (host / key).write_bytes(UTC_FILE)
    assert not is_result(lambda: check("Europe/Paris"))


@pytest.mark.parametrize("code", [errno.EACCES, errno.EIO])
@pytest.mark.parametrize("is_transient", [False, True])
def test_a_zone_that_cannot_be_found_for_a_local_reason_stops(
    host: Path, code: int, is_transient: bool
) -> None:
    failures, real = [1], os.stat

    def stat(path: Any, **options: Any) -> os.stat_result:
        if str(path).endswith("Paris") and failures:
            if is_transient:
                failures.clear()
            raise OSError(code, os.strerror(code), path)
        return real(path, **options)

    with patch("os.stat", stat):
        assert not is_result(lambda: check("Europe/Paris"))


@pytest.mark.parametrize("host", ["package"], indirect=True)
@pytest.mark.parametrize(
    "error",
    [OSError(errno.EMFILE, "too many"), MemoryError(), RecursionError(), ImportError("broken")],
)
def test_a_local_error_in_the_package_stops(host: Path, error: Exception) -> None:
    with patch.object(
        resources, "files", side_effect=[error, *[resources.files("tzdata.zoneinfo.America")] * 3]
    ):
        assert not is_result(lambda: check("Europe/Pariss"))


@pytest.mark.parametrize(
    ("method", "kind"), [("out_of_memory", ValueError), ("imitated", ZoneInfoNotFoundError)]
)
def test_any_other_local_error_in_the_chain_stops(host: Path, method: str, kind: Any) -> None:
    call = trioraft.objects.Call(method, 1, {"key": "Europe/Pariss"})
    with pytest.raises(kind):
        Zones().apply(call, trioraft.ApplyContext(1, 1, 1, 1))


def test_a_pydantic_validator_may_look_up_a_zone(host: Path) -> None:
    pydantic = pytest.importorskip("pydantic")
    config = pydantic.ConfigDict(validation_error_cause=True)
    for function in (check, ZoneInfo):
        validators = {"zone": pydantic.field_validator("key")(lambda _, key, f=function: f(key))}
        model = pydantic.create_model("User", key=str, __config__=config, __validators__=validators)
        assert is_result(lambda model=model: model(key="Europe/Pariss"))


@pytest.mark.parametrize("level", [4, 5])
def test_a_logged_time_in_a_zone_that_this_host_lacks_stops(host: Path, level: int) -> None:
    class Diary(Replicated):
        @command
        def note(self, at: datetime) -> None:
            pass

    arguments = Diary.note.body.pack((datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Paris")),), {})
    arguments = Diary.note.body.for_level(arguments, level)
    (host / "Europe/Paris").unlink()
    ZoneInfo.clear_cache()
    (diary := Diary())._trioraft_set_level(level)
    with pytest.raises(trioraft.VersionError, match="Europe/Paris"):
        diary.apply(trioraft.objects.Call("note", 1, arguments), trioraft.ApplyContext(1, 1, 1, 1))


def node(base: Path) -> AbstractAsyncContextManager[trioraft.MultiRaftManager]:
    return trioraft.open_manager(
        node_id=1,
        cluster_id="test",
        storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=base / "node")),
        transport=trioraft.MemoryTransport(trioraft.MemoryNetwork()),
    )


async def start(manager: trioraft.MultiRaftManager, kind: Any) -> tuple[Any, Any]:
    group = await manager.add_group(1, kind(), members={1})
    await group.wait_leader()
    return group, group.propose if kind is Raw else group.machine.checked


@pytest.mark.usefixtures("crashes")
@pytest.mark.parametrize("kind", [Zones, Table, Raw])
async def test_a_replica_that_stopped_without_zones_resumes_with_them(
    host: Path, tmp_path: Path, kind: Any
) -> None:
    away = host.rename(tmp_path / "away")
    with trio.fail_after(120):
        async with node(tmp_path) as manager:
            group, call = await start(manager, kind)
            with pytest.raises(trioraft.RaftError):
                await call("Europe/Paris")
            assert isinstance(group.failure, trioraft.StateMachineError)
        away.rename(host)
        async with node(tmp_path) as manager:
            group, call = await start(manager, kind)
            with pytest.raises(ValueError, match="unknown time zone"):
                await call("Europe/Pariss")
            if kind is Table:
                with pytest.raises(CommandFailedError, match="function raised"):
                    await group.machine.in_sql("Europe/Pariss")
            assert await call("Europe/Paris") == "Europe/Paris"


@pytest.mark.parametrize("host", ["system", "package"], indirect=True)
async def test_a_deep_key_is_unknown_at_any_stack_depth(host: Path, tmp_path: Path) -> None:
    with trio.fail_after(120):
        async with node(tmp_path) as manager:
            group, _ = await start(manager, Zones)
            for parts in range(10, 600, 30):
                for key in ("a/" * parts + "b", "a." * parts + "a/b"):
                    with pytest.raises(CommandFailedError, match="raised ZoneInfoNotFoundError"):
                        await group.machine.unchecked(key)


@pytest.mark.usefixtures("crashes")
@pytest.mark.parametrize("level", [0, 4])
@pytest.mark.parametrize("kind", [Zones, Table])
async def test_a_group_that_an_older_release_stopped_at_a_bad_key_resumes(
    host: Path, tmp_path: Path, kind: Any, level: int
) -> None:
    with trio.fail_after(120), patch("trioraft._features.FEATURE_LEVEL", level):
        with patch.object(_bad_arguments, "_PLACES", {}):
            async with node(tmp_path) as manager:
                group, call = await start(manager, kind)
                with pytest.raises(trioraft.RaftError):
                    await call("Europe/Pariss")
                assert isinstance(group.failure, trioraft.StateMachineError)
        async with node(tmp_path) as manager:
            _, call = await start(manager, kind)
            assert await call("Europe/Paris") == "Europe/Paris"
