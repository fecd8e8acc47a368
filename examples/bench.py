"""Benchmarks trioraft on this host, with real processes, sockets and synced disk writes.

    python examples/bench.py --seconds 5 --json
    python examples/bench.py --scenario years --proposals 5000000

Each scenario is a module in ``benchmarks/``:

- ``throughput``: write throughput and latency against a hardware baseline, then reads;
- ``years``: disk use, restart and catch-up after millions of proposals;
- ``groups``: pauses at log rollover, and restart time, with thousands of groups on one node;
- ``scale``: elections, idle cost and fairness with thousands of groups on three nodes;
- ``named``: create, restart, backup and decommission with thousands of named groups;
- ``snapshot``: speed, memory and event loop lag while a large snapshot is transferred;
- ``tls``: throughput with and without TLS;
- ``quic``: throughput, latency and a snapshot transfer over QUIC and over TCP;
- ``clients``: writes from client processes, compared with the leader's process and with etcd;
- ``objects``: calls of maps, locks and queues, and the cost of waiters, as a Markdown table;
- ``transactions``: rate and latency of transactions, on disjoint and on contended groups;
- ``strict``: CPU time of commands, trials and snapshot views in strict and other groups;
- ``variants``: write throughput with other Pythons, and without each of several optimizations.

``--peers`` runs ``objects`` beside etcd and NATS, compares raw proposals with other systems, and
then runs ``scale``. With ``--scenario objects`` it stops after the first part. See
docs/performance.md for results and running times.
"""

import sys

from benchmarks.cli import main

if __name__ == "__main__":
    sys.exit(main())
