"""Inspection and rebuilding of node directories, for the command line."""
