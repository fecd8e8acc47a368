"""The parts of ``raft_multi_node.py``: a replicated key-value store with an HTTP API.

- ``store`` is the replicated object.
- ``http_api``, ``http_admin``, ``http_status`` and ``http_responses`` implement the API on top of
  ``http_server``.
- ``options``, ``addresses``, ``log_limits`` and ``paths`` parse the command line.
- ``parent`` makes the node exit with the process that started it.
"""
