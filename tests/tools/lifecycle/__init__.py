"""The life of a cluster under load: it grows, loses a zone, shrinks, is upgraded and restored.

`steps` has the scenario. `processes` runs it on real nodes, and `virtual` in virtual time.
"""
