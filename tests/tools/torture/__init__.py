"""Fault injection on real processes, with checks of all results: ``nox -s torture``."""
