"""Placement of named groups on nodes."""
