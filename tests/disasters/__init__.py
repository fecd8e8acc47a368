"""Clusters that suffer a disaster, and are repaired with the commands that the CLI prints."""
