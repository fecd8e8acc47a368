"""What tests share: the plugins of the suite, and helpers by the part of the library they serve."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
"""The checkout."""
