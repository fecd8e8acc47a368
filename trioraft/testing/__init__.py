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

from ._determinism import check as check
from ._histories import (
    UNKNOWN as UNKNOWN,
    Model as Model,
    TimedCall as TimedCall,
    find_violation as find_violation,
)
from ._local import LocalObject as LocalObject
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
    PropertyViolation as PropertyViolation,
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
