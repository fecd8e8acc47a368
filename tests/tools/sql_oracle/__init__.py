"""A differential test of `ReplicatedDatabase`: generated programs run on three replicas and on
plain `sqlite3`, and every result and all contents must be equal.

- `program`: the structure of a program, and how a method runs its statements.
- `generate`, `statements`: generate a program from a seed.
- `replicas`: runs a program on a cluster. Only this module imports the library.
- `plain`: the oracle.
- `rejections`: the only ways in which the replicas may differ from the oracle.
- `compare`: finds differences. `shrink`: minimizes a failing program.
- `faults`: bugs to inject into the library, to show that the test finds them.
"""
