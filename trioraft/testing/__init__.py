"""Tools that test trioraft, and programs and parts that are built on it.

For programs (``docs/testing.md``):

- `raft_cluster` runs a whole cluster under faults in virtual time, and checks all answers.
  `simulate` does so from many seeds. pytest finds both by `plugin`.
- `check` looks for what makes replicas differ, and `LocalObject` calls the bodies of an object.
- `find_violation` checks the answers that clients of any program got.

For the library, and for parts of your own:

- `Simulator` runs whole clusters of cores in virtual time, under faults, with one checker per
  property. A program that embeds trioraft can run its own schedules with it. The command line runs
  thousands of seeds::

      python -m trioraft.testing.sim --seeds 2000

- `StorageSuite` and `TransportSuite` are the conformance suites of two contracts. Run them if you
  write a storage or a transport of your own.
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
