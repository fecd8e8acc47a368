"""Tools for testing applications, custom storages and transports, and trioraft itself.

For applications (see ``docs/testing.md``):

- `raft_cluster` runs an in-process cluster in virtual time, injects faults, and checks the results
  of all calls. It is also a pytest fixture. `simulate` repeats such a run for many seeds.
- `check` finds nondeterminism in a `Replicated` class, without a cluster.
- `LocalObject` calls the method bodies of an object directly, for unit tests.
- `find_violation` checks any history of calls for linearizability.

For extensions and for the library:

- `StorageSuite` and `TransportSuite` test an implementation against its contract.
- `Simulator` runs the Raft core under seeded faults, with one checker per safety property::

      python -m trioraft.testing.sim --seeds 2000
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ._determinism import check as check
    from ._histories import (
        UNKNOWN as UNKNOWN,
        Model as Model,
        TimedCall as TimedCall,
        find_violation as find_violation,
    )
    from ._local import LocalObject as LocalObject
    from ._violation import PropertyViolation as PropertyViolation
    from .cluster import (
        FaultKind as FaultKind,
        Incident as Incident,
        RaftCluster as RaftCluster,
        SimulationReport as SimulationReport,
        raft_cluster as raft_cluster,
        simulate as simulate,
    )
    from .sim._checkers import (
        Checker as Checker,
        Who as Who,
        World as World,
    )
    from .sim._client_checkers import Checkers as Checkers
    from .sim._command import run_seed as run_seed
    from .sim._injected_bugs import PLANTS as PLANTS, planted as planted
    from .sim._schedule import (
        FAULT_WEIGHTS as FAULT_WEIGHTS,
        Fault as Fault,
        Load as Load,
        Schedule as Schedule,
        Statistics as Statistics,
        Trace as Trace,
        Weather as Weather,
    )
    from .sim._simulator import Simulator as Simulator
    from .storage_suite import StorageSuite as StorageSuite
    from .transport_suite import TransportSuite as TransportSuite
    from .transport_suite._parts import Endpoint as Endpoint

# Each module is imported on first use, so that `raft_cluster` does not load the simulator.
_EXPORTS = {
    "._determinism": ("check",),
    "._histories": ("UNKNOWN", "Model", "TimedCall", "find_violation"),
    "._local": ("LocalObject",),
    ".cluster": (
        "FaultKind",
        "Incident",
        "RaftCluster",
        "SimulationReport",
        "raft_cluster",
        "simulate",
    ),
    ".sim._checkers": ("Checker", "Who", "World"),
    ".sim._client_checkers": ("Checkers",),
    ".sim._command": ("run_seed",),
    ".sim._injected_bugs": ("PLANTS", "planted"),
    ".sim._schedule": (
        "FAULT_WEIGHTS",
        "Fault",
        "Load",
        "Schedule",
        "Statistics",
        "Trace",
        "Weather",
    ),
    ".sim._simulator": ("Simulator",),
    ".storage_suite": ("StorageSuite",),
    ".transport_suite": ("TransportSuite",),
    ".transport_suite._parts": ("Endpoint",),
    "._violation": ("PropertyViolation",),
}
_MODULE_OF = {name: module for module, names in _EXPORTS.items() for name in names}
_SUBPACKAGES = ("cluster", "sim", "storage_suite", "transport_suite")

if not TYPE_CHECKING:  # a visible `__getattr__` would make type checkers accept any name
    __all__ = [*_MODULE_OF, *_SUBPACKAGES]  # noqa: PLE0604  # all of them are strings

    def __getattr__(name: str) -> object:
        if name in _SUBPACKAGES:
            return import_module(f".{name}", __name__)
        if name not in _MODULE_OF:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        value = globals()[name] = getattr(import_module(_MODULE_OF[name], __name__), name)
        return value

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__} - {"TYPE_CHECKING", "import_module"})
