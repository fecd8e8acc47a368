"""The guides run as printed, against ``trioraft dev``. `test_NAME.py` runs ``docs/NAME.md``."""
