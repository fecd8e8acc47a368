"""The SQLite layer of `ReplicatedDatabase`. It knows nothing about Raft groups.

A *body* is the function of a command or query. The connection is *lent* to a body while it runs,
and checks its statements during that time.

- `_store`: one replica's database: command batches, and replacing the file.
- `_files`: the directory, file modes and locks.
- `_connection`: the connection and cursors that method bodies use.
- `_guard`: the determinism rules for commands.
- `_level0`, `_levels`: the rules of feature level 0, and what differs between levels.
- `_clock`: SQLite's time functions, on the command's timestamp.
- `_codes`: which errors are results, and which stop a replica.
- `_in_memory`: distinguishes the causes of SQLITE_FULL.
- `_schema`: tokenizes SQL and reads table definitions.
- `_scripts`: runs ``schema[1]`` and migrations.
- `_quota`: counts logical bytes.
- `_readers`: connections for queries.
- `_rows`: bounds the memory of one result row.
- `_interrupt`: interrupts statements from another thread.
- `_select`: read-only statements from clients.
- `_view`: snapshots, digests and copies.
- `_import`: imports a file or dump through the log.
"""
