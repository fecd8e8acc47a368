"""Tests of `step` and `atomically`, from the side of their callers."""
