"""A differential test of `ReplicatedDatabase`: generated programs run on three replicas and on
plain `sqlite3`, and every result and all contents must be equal.

- `program`: what a program consists of, and how a method runs its statements.
- `generate`, `statements`: a program from a seed.
- `replicas`: runs a program on a cluster. Only this module imports the library.
- `plain`: the oracle.
- `rejections`: the only ways in which the replicas may differ from the oracle.
- `compare`: the verdict. `shrink`: a shorter program that still fails.
- `faults`: bugs to put into the library, to show that the test finds them.
"""
