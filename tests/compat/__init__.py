"""Tests of the two promises in docs/support.md, against the code of each release."""
