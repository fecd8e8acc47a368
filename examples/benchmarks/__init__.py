"""The benchmarks behind ``bench.py``.

- Scenarios: ``throughput`` with ``reads``, ``years``, ``groups``, ``scale``, ``snapshot``, ``tls``,
  ``quic``, ``clients``, ``objects`` and ``transactions``. ``peers`` compares other systems, and
  ``page`` updates docs/performance.md.
- Measured processes, which ``child`` and ``nodes`` start: ``node`` (with ``load``, ``probe`` and
  ``state_machines``), ``remote_clients``, ``baseline``, ``servers``, ``pysyncobj_node`` and
  ``hashicorp.go``.
- Standalone programs: ``database``, ``loops`` and ``trace_proposal``.
"""
