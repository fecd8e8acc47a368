"""Tools that work on a node's directory without running the node. Only the CLI imports them.

* `_inspection` is the entry point of a read-only inspection. `_log_checks` and `_group_checks`
  verify the files, `_reports` defines the results, and `_context`, `_read_only_disk` and
  `_lock_holder` support them.
* `_rebuild` performs a forced recovery. `_copies` converts between groups and the backup format,
  and `_new_directories` creates node directories for a restore.
"""
