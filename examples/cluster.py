"""Runs a Multi-Raft cluster of real processes under load, injects faults, and audits the result.

    python examples/cluster.py --seconds 60 --kill-every 8

This starts nodes (see raft_multi_node.py) with their own directories and ports, writes to all
groups, shows a live table, and finally reads every replica. The exit status is 0 only if no
acknowledged write was lost or applied twice, all replicas are equal, every group has a leader, and
no data directory exceeded its size bound. ``--churn`` also changes members, leaders and groups
during the run. README.md describes the options.

Ctrl-C stops the load early and still runs the audit. A second Ctrl-C, or SIGTERM, aborts the run.
No process is left behind in either case.
"""

import sys

from launcher.cli import main

if __name__ == "__main__":
    sys.exit(main())
