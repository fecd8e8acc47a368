"""The ``trioraft`` command, also available as ``python -m trioraft``.

``docs/cli.md`` is the reference for its commands, exit codes and JSON output.

Shared modules:

- `_main`: the argument parser, and the mapping of errors to exit codes.
- `_parsers`: the arguments and help texts of the commands. `_defaults`: the values that they quote.
- `_arguments`: argument types.
- `_connect`: connections to running nodes, and group lookup.
- `_client`: opens a replicated object without its class, and bounds each wait.
- `_waiting`: the notice of a slow request, and ``--timeout`` for a whole command.
- `_ownership`: leaves the files that root writes to the owner of their data directory.
- `_names`: group names for the commands that work without a leader.
- `_output`: text, tables and JSON.
- `_values`: application values as arguments and as output.

Commands:

- `_map`, `_call`, `_sql`: ``get``, ``put``, ``delete``, ``scan``, ``watch``, ``call`` and ``sql``.
- `_lock`, `_process_group`: run a command while holding a lock.
- `_status`: ``status``, ``top`` and ``mark-ready``.
- `_group_list`: ``groups``.
- `_group`: ``members``, ``explain``, ``transfer``, ``change-members`` and ``snapshot``.
- `_named_groups`: ``list-groups``, ``create-group``, ``resize-group`` and ``delete-group``.
- `_placement`: moves named groups between nodes, and takes nodes out of the cluster.
- `_objects`: ``upgrade`` and ``quota``.
- `_letters`: ``dead-letters``.
- `_inspect`, `_fsck`: read-only checks of data directories.
- `_backup`: ``backup`` and ``restore``.
- `_recover`: forced recovery after the loss of a majority.
- `_certificate_commands`, `_certificates`, `_pem`: a private certificate authority.
- `_completion`: shell completion.
"""

from ._main import main as main
