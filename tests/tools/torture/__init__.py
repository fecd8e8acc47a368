"""Real clusters under faults, and a check that each answer was true: ``nox -s torture``."""
