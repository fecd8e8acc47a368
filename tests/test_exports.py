"""The names that users may rely on."""

from __future__ import annotations

import ast
import importlib
import inspect
import types

import pytest

import trioraft
import trioraft.objects
from tests.support import ROOT
from trioraft import blocking

# The public API. Additions are deliberate, and removals need a "Breaking changes" fragment.
PUBLIC = {
    "AppliedEntry",
    "ApplyContext",
    "BusyError",
    "CallsDelayed",
    "CertificateExpires",
    "CertificatesRefused",
    "ChangeRefusedError",
    "Cluster",
    "CommandContext",
    "CommandFailedError",
    "Codec",
    "ConditionFailedError",
    "ConfigError",
    "CorruptLogError",
    "CorruptSnapshotError",
    "Counters",
    "DeadLetter",
    "DigestFailed",
    "DiskSpaceChanged",
    "EntryId",
    "EntryTooLargeError",
    "Event",
    "EventLoopBlocked",
    "FileStorage",
    "GroupConfig",
    "GroupExistsError",
    "GroupFailed",
    "GroupNotFoundError",
    "GroupStatus",
    "GroupStoppedError",
    "Instrument",
    "InvariantError",
    "LeaderChange",
    "MachineFactory",
    "MessageFailure",
    "MachineStuck",
    "MemoryNetwork",
    "MemoryStorage",
    "MemoryTransport",
    "MultiRaftConfig",
    "MultiRaftManager",
    "MultiRaftStorage",
    "MultiplexedTransport",
    "NodeConfig",
    "NodeStatus",
    "NotAllowedError",
    "NotLeaderError",
    "NotYet",
    "OutcomeUnknownError",
    "PeerLiveness",
    "PeerRefused",
    "PeerStatus",
    "PlacedGroup",
    "PlacementConfig",
    "PlacementError",
    "PlannedMove",
    "ProposalDroppedError",
    "QueryFailedError",
    "QuotaExceededError",
    "RaftError",
    "RaftGroup",
    "ReadLevel",
    "ReplicaDiffers",
    "ReplicaDiffersError",
    "ReplicaHealed",
    "ReplicaMismatch",
    "Replicated",
    "ReplicasDisagree",
    "Reset",
    "ResultError",
    "Rights",
    "Role",
    "RoleChanged",
    "QuicTransport",
    "RpcServer",
    "RpcServerConfig",
    "SentMessage",
    "Session",
    "SessionExpiredError",
    "SettingDiffers",
    "SlowRoundTrip",
    "SnapshotError",
    "SnapshotFailed",
    "SnapshotSaved",
    "StaleRead",
    "StateMachine",
    "StateMachineError",
    "Step",
    "StorageConfig",
    "StorageError",
    "TcpTransport",
    "TcpTransportConfig",
    "TlsConfig",
    "TransactionAbortedError",
    "TransferRefusedError",
    "TransportError",
    "VersionError",
    "WalStorage",
    "WireError",
    "command",
    "connect",
    "http_app",
    "open_http",
    "migration",
    "load_config",
    "open_manager",
    "open_node",
    "query",
    "register_type",
    "serve_manager",
    "step",
}

# The public API of `trioraft.objects`.
OBJECTS = {
    "Change",
    "ChangesLostError",
    "Counter",
    "Election",
    "AcquireTimeoutError",
    "Grant",
    "ReentryError",
    "Job",
    "Lease",
    "LeaseLostError",
    "Lock",
    "LockTakenError",
    "LockUnreachableError",
    "Map",
    "MapContents",
    "Queue",
    "QueueEmptyError",
    "QueueFullError",
    "Semaphore",
    "Set",
    "ShardedMap",
    "SortedDict",
    "StoredValueError",
    "Watch",
}

FLOORS = [
    *("core", "wire", "observe", "storage", "transport", "group", "manager", "client", "web"),
    *("serve", "bridge", "blocking", "testing", "cli"),
]

LAZY = [
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
    for path in sorted((ROOT / "trioraft").rglob("*.py"))
    if "_lazy.export(" in path.read_text()
]


def exported() -> set[str]:
    return {
        name
        for name, value in inspect.getmembers(trioraft)
        if not name.startswith("_") and not isinstance(value, types.ModuleType)
    }


def test_public_names_match_the_list() -> None:
    assert exported() == PUBLIC


def test_no_third_party_name_is_exported() -> None:
    """Nothing that a module happened to import becomes public by accident."""
    strangers = {
        name
        for name in exported()
        if not getattr(getattr(trioraft, name), "__module__", "trioraft").startswith("trioraft")
    }
    # Type aliases report a standard-library module.
    assert strangers <= {"Event", "MachineFactory", "ReadLevel"}


def test_each_export_is_visible_to_type_checkers() -> None:
    """Without `as`, a name in a typed package is private to a strict type checker."""
    tree = ast.parse((ROOT / "trioraft" / "__init__.py").read_text())
    aliases = [
        alias for node in ast.walk(tree) if isinstance(node, ast.ImportFrom) for alias in node.names
    ]
    assert {alias.asname for alias in aliases} >= PUBLIC
    assert [alias.name for alias in aliases if alias.asname not in {None, alias.name}] == []


@pytest.mark.parametrize("name", LAZY)
def test_lazy_exports_match_those_for_type_checkers(name: str) -> None:
    module = importlib.import_module(name)
    tree = ast.parse(inspect.getsource(module))
    (block,) = [node.body for node in tree.body if isinstance(node, ast.If)]
    typed = {"__package__": module.__package__, "__name__": name}
    exec(compile(ast.Module(block, []), name, "exec"), typed)
    typed = {each: value for each, value in typed.items() if not each.startswith("_")}
    assert {each: getattr(module, each) for each in typed} == typed

    starred: dict[str, object] = {}
    exec(f"from {name} import *", starred)
    assert set(typed) <= set(starred) & set(dir(module))

    eager = {
        each.asname or each.name
        for node in tree.body
        if isinstance(node, ast.ImportFrom)
        for each in node.names
    }
    unknown = (
        {
            each
            for each, value in starred.items()
            if not each.startswith("_") and not inspect.ismodule(value)
        }
        - eager
        - set(typed)
    )
    assert unknown == set()
    assert not hasattr(module, "no_such_name")


def test_a_star_import_includes_the_subpackages() -> None:
    starred: dict[str, object] = {}
    exec("from trioraft import *", starred)
    assert set(starred) >= {*PUBLIC, *FLOORS, "objects", "replicated", "sessions"} - {
        "testing",
        "cli",
    }


def undocumented(value: object) -> list[str]:
    """List missing docstrings: "" for the object itself, and the names of its public methods.

    Properties are exempt.
    """
    missing = [] if (inspect.getdoc(value) or "").strip() else [""]
    if not inspect.isclass(value):
        return missing
    for name, member in vars(value).items():
        function = getattr(member, "__func__", member)
        # `getdoc` finds inherited docstrings, so an override need not repeat the contract.
        if (
            not name.startswith("_")
            and inspect.isfunction(function)
            and not inspect.getdoc(getattr(value, name))
        ):
            missing.append(name)
    return missing


@pytest.mark.parametrize("name", sorted(PUBLIC))
def test_each_public_name_has_a_docstring(name: str) -> None:
    value = getattr(trioraft, name)
    if not (inspect.isclass(value) or inspect.isroutine(value)):
        return  # constants and type aliases cannot have a docstring
    assert undocumented(value) == [], f"{name} lacks docstrings"


@pytest.mark.parametrize("name", sorted(PUBLIC))
def test_each_public_name_is_in_the_api_reference(name: str) -> None:
    if not inspect.isclass(getattr(trioraft, name)) and not inspect.isroutine(
        getattr(trioraft, name)
    ):
        return
    text = (ROOT / "docs" / "api.rst").read_text()
    assert f":: trioraft.{name}\n" in text or f":: {name}\n" in text, (
        f"docs/api.rst does not name {name}"
    )


@pytest.mark.parametrize("name", sorted(blocking.__all__))
def test_each_blocking_name_is_documented(name: str) -> None:
    assert undocumented(getattr(blocking, name)) == []
    assert f":: trioraft.blocking.{name}\n" in (ROOT / "docs" / "api.rst").read_text()


@pytest.mark.parametrize("name", sorted(OBJECTS))
def test_each_builtin_type_is_documented(name: str) -> None:
    assert undocumented(getattr(trioraft.objects, name)) == [], f"{name} lacks docstrings"
    assert f":: trioraft.objects.{name}\n" in (ROOT / "docs" / "api.rst").read_text()


@pytest.mark.parametrize("floor", FLOORS)
def test_each_layer_has_a_docstring(floor: str) -> None:
    module = importlib.import_module(f"trioraft.{floor}")
    assert (module.__doc__ or "").strip()


def test_each_error_derives_from_raft_error() -> None:
    errors = [
        value
        for name in sorted(PUBLIC)
        if inspect.isclass(value := getattr(trioraft, name)) and issubclass(value, BaseException)
    ]
    assert errors
    # `NotYet` is a signal that users raise, which their `except RaftError` must not catch.
    others = [error for error in errors if not issubclass(error, trioraft.RaftError)]
    assert others == [trioraft.NotYet]
