# Prometheus alert rules for one cluster, whose nodes are scraped as the job "trioraft".
# Test them with `promtool test rules alerts_test.yaml`.
groups:
  - name: trioraft
    rules:
      # The nodes cannot report this themselves. `absent` covers service discovery, which drops the
      # targets of nodes that are gone.
      - alert: RaftAllNodesDown
        expr: max by (job) (up{job="trioraft"}) == 0 or absent(up{job="trioraft"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No node responds. Start the nodes, or check the scrape configuration.

      - alert: RaftFailure
        expr: trioraft_problems{severity="failure"} > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Something is unavailable on {{ $labels.instance }}. Its status page says what.

      - alert: RaftNodeDown
        expr: min by (job, peer) (trioraft_peer_up) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.peer }} is down or unreachable. Another failure may cost groups their quorum.

      - alert: RaftWarning
        expr: trioraft_problems{severity="warning"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: There is a warning on {{ $labels.instance }}. Its status page has the next step.

      # The node computes the start of the warning from the certificate's lifetime, so this fits both
      # 24-hour and one-year certificates.
      - alert: RaftCertificateExpiring
        expr: trioraft_certificate_warning_timestamp_seconds < time()
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.subject }} on {{ $labels.instance }} is about to expire. Renew it.

      - alert: RaftCertificateExpired
        expr: trioraft_certificate_expiry_timestamp_seconds < time()
        labels: {severity: critical}
        annotations:
          summary: The certificate of {{ $labels.subject }} on {{ $labels.instance }} has expired, so new connections fail.

      # The node derives the threshold from the size of the file system.
      - alert: RaftDiskSpaceLow
        expr: trioraft_disk_space_low == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} is nearly full. Free some space, or enlarge the volume.

      - alert: RaftDiskSlow
        expr: trioraft_write_median_seconds{stage="disk"} > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} is slow. Leaders change when a sync takes an election timeout.
