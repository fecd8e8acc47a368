"""Programs that the tests run with the code of an earlier release, or with the current code."""
