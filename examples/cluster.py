"""A Multi-Raft cluster in one command: real processes, real sockets, real disks, and faults on
demand.

    python examples/cluster.py --seconds 60 --kill-every 8

starts the nodes (see raft_multi_node.py) with their own directories and free ports, keeps a steady
load of writes on all groups, shows a live table, and at the end reads everything back from every
replica. The exit status is 0 only if no acknowledged write is lost, none was applied twice, no
replicas differ, every group has a leader, and no directory grew beyond its bound. With ``--churn``
members, leaders and whole groups change meanwhile.

Ctrl-C ends the load early, and the program still reads everything back. A second Ctrl-C, or
SIGTERM, ends everything. In both cases no process is left behind.
"""

import sys

from launcher.cli import main

if __name__ == "__main__":
    sys.exit(main())
