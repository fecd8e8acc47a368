# Unit tests of alerts.yaml, for `promtool test rules`. Each value lasts one minute.
rule_files: [alerts.yaml]
tests:
  - name: all nodes down, one after the other, and then without targets
    interval: 1m
    input_series:
      - {series: 'up{job="trioraft", instance="a"}', values: 1 0x9 stale}
      - {series: 'up{job="trioraft", instance="b"}', values: 1x4 0x5 stale}
      - {series: 'up{job="other", instance="c"}', values: 1x20}
    alert_rule_test:
      - {alertname: RaftAllNodesDown, eval_time: 4m, exp_alerts: []}
      - alertname: RaftAllNodesDown
        eval_time: 6m
        exp_alerts: &all_down
          - exp_labels: {job: trioraft, severity: critical}
            exp_annotations:
              summary: No node responds. Start the nodes, or check the scrape configuration.
      - {alertname: RaftAllNodesDown, eval_time: 20m, exp_alerts: *all_down}

  - name: a restart raises no alert, and a lost node raises one
    interval: 1m
    input_series:
      - {series: 'trioraft_peer_up{job="trioraft", instance="a", peer="3"}', values: 1 0 0 1 0x5}
      - {series: 'trioraft_peer_up{job="trioraft", instance="b", peer="3"}', values: 1 0 0 1 0x5}
      - {series: 'trioraft_peer_up{job="trioraft", instance="b", peer="1"}', values: 1x9}
    alert_rule_test:
      - {alertname: RaftNodeDown, eval_time: 2m, exp_alerts: []}
      - alertname: RaftNodeDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: trioraft, peer: "3", severity: warning}
            exp_annotations:
              summary: Node 3 is down or unreachable. Another failure may cost groups their quorum.

  - name: failures, warnings and slow disks
    interval: 1m
    input_series:
      - {series: 'trioraft_problems{instance="a", severity="failure"}', values: 0 1x20}
      - {series: 'trioraft_problems{instance="a", severity="warning"}', values: 0x21}
      - {series: 'trioraft_problems{instance="b", severity="warning"}', values: 0 1x20}
      - {series: 'trioraft_write_median_seconds{instance="a", stage="disk"}', values: 0.3x20}
      - {series: 'trioraft_write_median_seconds{instance="b", stage="disk"}', values: 0.01x20}
      - {series: 'trioraft_write_median_seconds{instance="b", stage="majority"}', values: 0.3x20}
    alert_rule_test:
      - {alertname: RaftFailure, eval_time: 1m, exp_alerts: []}
      - alertname: RaftFailure
        eval_time: 2m
        exp_alerts:
          - exp_labels: {instance: a, severity: critical}
            exp_annotations:
              summary: Something is unavailable on a. Its status page says what.
      - {alertname: RaftWarning, eval_time: 15m, exp_alerts: []}
      - alertname: RaftWarning
        eval_time: 16m
        exp_alerts:
          - exp_labels: {instance: b, severity: warning}
            exp_annotations:
              summary: There is a warning on b. Its status page has the next step.
      - alertname: RaftDiskSlow
        eval_time: 5m
        exp_alerts:
          - exp_labels: {instance: a, stage: disk, severity: warning}
            exp_annotations:
              summary: The disk of a is slow. Leaders change when a sync takes an election timeout.

  - name: a disk runs out of space, and is enlarged
    interval: 1m
    input_series:
      - {series: 'trioraft_disk_space_low{instance="a"}', values: 0 1x4 0x4}
      - {series: 'trioraft_disk_space_low{instance="b"}', values: 0x10}
    alert_rule_test:
      - {alertname: RaftDiskSpaceLow, eval_time: 1m, exp_alerts: []}
      - alertname: RaftDiskSpaceLow
        eval_time: 2m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations:
              summary: The disk of a is nearly full. Free some space, or enlarge the volume.
      - {alertname: RaftDiskSpaceLow, eval_time: 6m, exp_alerts: []}

  - name: of two 24-hour certificates, one is renewed after 16 hours
    interval: 1m
    input_series:
      - {series: 'trioraft_certificate_warning_timestamp_seconds{instance="a", subject="node 1"}', values: 64800x1500}
      - {series: 'trioraft_certificate_expiry_timestamp_seconds{instance="a", subject="node 1"}', values: 86400x1500}
      - {series: 'trioraft_certificate_warning_timestamp_seconds{instance="b", subject="node 2"}', values: 64800x960 122400x540}
      - {series: 'trioraft_certificate_expiry_timestamp_seconds{instance="b", subject="node 2"}', values: 86400x960 144000x540}
    alert_rule_test:
      - {alertname: RaftCertificateExpiring, eval_time: 17h, exp_alerts: []}
      - alertname: RaftCertificateExpiring
        eval_time: 19h
        exp_alerts:
          - exp_labels: {instance: a, subject: node 1, severity: warning}
            exp_annotations:
              summary: The certificate of node 1 on a is about to expire. Renew it.
      - {alertname: RaftCertificateExpired, eval_time: 23h, exp_alerts: []}
      - alertname: RaftCertificateExpired
        eval_time: 24h1m
        exp_alerts:
          - exp_labels: {instance: a, subject: node 1, severity: critical}
            exp_annotations:
              summary: The certificate of node 1 on a has expired, so new connections fail.
