"""Measures the library on this machine: real processes, real sockets, real disks, the sync on.

    python examples/bench.py --seconds 5 --json
    python examples/bench.py --scenario years --proposals 5000000

The scenarios are:

- ``throughput``: proposals a second and their latency, beside what the machine allows
  (throughput.py), then reads (reads.py);
- ``years``: a node that has taken millions of proposals: its directory, its restart, and a fresh
  node that catches up (years.py);
- ``groups``: thousands of groups when the log begins a new file, and at a restart
  (groups.py);
- ``scale``: thousands of groups on three nodes: their elections, what they cost when they are idle,
  and how they share a node when they are busy (scale.py);
- ``snapshot``: a large state on its way to a fresh node: speed, memory, and the delays of other
  work (snapshot.py);
- ``tls``: proposals a second with TLS between the nodes, beside those without (tls.py);
- ``clients``: writes of programs that are no members, beside those of the leader's process, and
  beside etcd (clients.py).

The defaults take about a minute each, and five for ``scale``. ``--peers`` measures other systems
beside this library, in about four minutes (peers.py), and then runs ``scale``.
"""

import sys

from benchmarks.cli import main

if __name__ == "__main__":
    sys.exit(main())
