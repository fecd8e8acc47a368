"""In-process test clusters: real nodes in virtual time, with fault injection and result checks.

Start with `_cluster`. `_faults` injects faults, `_history` records calls and applied commands, and
`_verdict` checks that record. `_world` makes runs deterministic, and `_simulate` runs many seeds.
"""

from ._cluster import RaftCluster as RaftCluster, raft_cluster as raft_cluster
from ._faults import FaultKind as FaultKind, Incident as Incident
from ._simulate import SimulationReport as SimulationReport, simulate as simulate
