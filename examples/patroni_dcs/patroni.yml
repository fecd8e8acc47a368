# One member. Give each its own name, addresses and data directory.
scope: demo
name: pg1

trioraft:
  group: patroni

restapi:
  listen: 127.0.0.1:8008
  connect_address: 127.0.0.1:8008

bootstrap:
  initdb: [data-checksums]
  dcs:
    ttl: 20
    loop_wait: 2
    retry_timeout: 7
    synchronous_mode: true
    postgresql:
      use_pg_rewind: true

postgresql:
  listen: 127.0.0.1:5441
  connect_address: 127.0.0.1:5441
  data_dir: pg1
  parameters:
    unix_socket_directories: ""
  pg_hba:
    - host all,replication all 127.0.0.1/32 scram-sha-256
  # Passwords come from PATRONI_SUPERUSER_PASSWORD and PATRONI_REPLICATION_PASSWORD.
  authentication:
    superuser: { username: postgres }
    replication: { username: replicator }

# Use `required` in production: only a watchdog stops a primary whose Patroni hangs.
watchdog:
  mode: "off"
