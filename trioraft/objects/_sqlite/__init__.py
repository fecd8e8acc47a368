"""The SQLite side of `ReplicatedDatabase`. Nothing here knows about groups.

===============  ===================================================================================
module           job
===============  ===================================================================================
`_store`         one replica's state: batches of commands, and replacing the file
`_files`         the directory, file modes and locks
`_connection`    the connection and cursors that method bodies get
`_guard`         what a command may do, so that all replicas agree
`_level0`        the same for feature level 0
`_clock`         SQLite's time functions, with the time of the command
`_codes`         which errors are results, and which stop a replica
`_schema`        reading SQL text and table definitions
`_scripts`       ``schema[1]`` and migrations
`_quota`         counting logical bytes
`_readers`       connections for queries
`_view`          snapshots, digests and copies
`_import`        importing a file or dump through the log
===============  ===================================================================================
"""
