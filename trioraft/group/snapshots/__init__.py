"""Taking, sending, receiving and restoring the snapshots of one group."""
