"""The launcher behind ``cluster.py``: runs a cluster under load, injects faults and audits it.

- ``cli`` parses the command line, and ``run`` coordinates one run.
- ``nodes``, ``node_process``, ``ports`` and ``certificates`` manage the node processes.
- ``load``, ``routes`` and ``http_client`` generate writes; ``ledger`` and ``latency`` record them.
- ``faults`` kills and pauses nodes. ``churn``, ``churn_actions``, ``operator_client`` and
  ``scratch_groups`` change members, leaders and groups.
- ``observer``, ``disk_monitor`` and ``disk_usage`` watch the cluster from outside.
- ``readback`` and ``audit`` verify the replicas at the end, and ``report`` prints the output.
"""
