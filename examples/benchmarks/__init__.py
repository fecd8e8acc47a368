"""The benchmarks behind ``bench.py``.

- Scenarios: ``throughput`` with ``reads``, ``years``, ``groups``, ``scale``, ``snapshot``, ``tls``,
  ``quic``, ``clients``, ``objects``, ``named``, ``transactions`` and ``variants``. ``peers``
  compares other systems, and ``page`` updates docs/performance.md.
- Measured processes, which ``child`` and ``nodes`` start: ``node`` (with ``load``, ``probe``,
  ``optimizations`` and ``state_machines``), ``remote_clients``, ``baseline``, ``servers``,
  ``pysyncobj_node`` and ``hashicorp.go``.
- Standalone programs: ``database``, ``embedded``, ``loops``, ``primitives`` and ``trace_proposal``.
"""
