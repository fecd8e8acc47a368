"""``trioraft dev``: a local cluster of ``trioraft serve`` processes."""

from ._command import run as run
