"""Fault injection on real processes, with a linearizability check: ``nox -s torture``."""
