"""Status reports, health checks, backups and the service for clients."""
