"""Tools for testing applications, custom storages and transports, and trioraft itself.

For applications (see ``docs/testing.md``):

- `raft_cluster` runs an in-process cluster in virtual time, injects faults, and checks the results
  of all calls. It is also a pytest fixture. `simulate` repeats such a run for many seeds.
- The pytest fixture ``raft_server`` starts a `RaftServer` for asyncio and blocking applications.
- `check` finds nondeterminism in a `Replicated` class, without a cluster.
- `LocalObject` calls the method bodies of an object directly, for unit tests.
- `find_violation` checks any history of calls for linearizability.

For extensions and for the library:

- `StorageSuite` and `TransportSuite` test an implementation against its contract.
- `Simulator` runs the Raft core under seeded faults, with one checker per safety property::

      python -m trioraft.testing.sim --seeds 2000
"""

import typing as _typing

from .. import _lazy

if _typing.TYPE_CHECKING:
    from ._determinism import check as check
    from ._histories import (
        UNKNOWN as UNKNOWN,
        Model as Model,
        TimedCall as TimedCall,
        find_violation as find_violation,
    )
    from ._local import LocalObject as LocalObject
    from ._server import RaftServer as RaftServer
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


# `raft_cluster` does not load the simulator or the suites.
_lazy.export(
    globals(),
    {
        "._determinism": "check",
        "._histories": "UNKNOWN Model TimedCall find_violation",
        "._local": "LocalObject",
        "._server": "RaftServer",
        "._violation": "PropertyViolation",
        ".cluster": "FaultKind Incident RaftCluster SimulationReport raft_cluster simulate",
        ".sim._checkers": "Checker Who World",
        ".sim._client_checkers": "Checkers",
        ".sim._command": "run_seed",
        ".sim._injected_bugs": "PLANTS planted",
        ".sim._schedule": "FAULT_WEIGHTS Fault Load Schedule Statistics Trace Weather",
        ".sim._simulator": "Simulator",
        ".storage_suite": "StorageSuite",
        ".transport_suite": "TransportSuite",
        ".transport_suite._parts": "Endpoint",
    },
    subpackages="cluster sim storage_suite transport_suite",
)
