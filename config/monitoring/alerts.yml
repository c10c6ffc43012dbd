# Alert rules for Leaseward. Each cluster is one job, whose name starts with "leaseward".
# Every node reports the whole cluster, so rules on its state use only the nodes that have a leader.
# The runbooks are in the manual that the package installs.
groups:
  - name: leaseward
    rules:
      - alert: LeasewardNodeDown
        expr: up{job=~"leaseward.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardnodedown
      - alert: LeasewardNoLeader
        expr: max by (job) (leaseward_raft_has_leader or 0 * up{job=~"leaseward.*"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node reports a leader"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardnoleader
      - alert: LeasewardQuorumAtRisk
        expr: |
          max by (job) (
            leaseward_quorum_nodes{state="up"} <= ignoring (state) leaseward_quorum_nodes_needed
            and ignoring (state) leaseward_quorum_nodes{state="down"} > 0
            and on (job, instance) leaseward_raft_has_leader == 1
          )
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "One more voter failure stops the cluster"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardquorumatrisk
      - alert: LeasewardLeaderFlapping
        expr: max by (job) (increase(leaseward_raft_leader_changes_total[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "The leader changed more than 3 times in 15 minutes"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardleaderflapping
      - alert: LeasewardDatabaseUnusable
        expr: leaseward_database_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot use the leasing database"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewarddatabaseunusable
      - alert: LeasewardSlowDisk
        expr: |
          rate(leaseward_storage_fsync_seconds_bucket{le="0.1"}[5m])
            / ignoring (le) rate(leaseward_storage_fsync_seconds_count[5m]) < 0.99
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Over 1% of the syncs on {{ $labels.instance }} exceed 100 ms"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardslowdisk
      - alert: LeasewardClockOffset
        expr: abs(leaseward_clock_offset_seconds) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is over 1 s from that of the leader"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardclockoffset
      - alert: LeasewardLeaseMarginLow
        expr: sum by (job) (increase(leaseward_lease_margin_seconds_bucket{le="0.5"}[10m])) > 2
        labels: {severity: warning}
        annotations:
          summary: "Sessions are renewed within 500 ms of expiry"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardleasemarginlow
      - alert: LeasewardMachineLost
        expr: |
          max by (job) (
            leaseward_machines{state="lost"}
            and on (job, instance) leaseward_raft_has_leader == 1
          ) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A machine is disconnected"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardmachinelost
      - alert: LeasewardServerDown
        expr: |
          max by (job, server) (
            leaseward_server_state{state=~"running|stopped"}
            and on (job, instance) leaseward_raft_has_leader == 1
          ) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Server {{ $labels.server }} is not running"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardserverdown
      - alert: LeasewardServerFlapping
        expr: |
          max by (job, server) (
            sum without (reason) (increase(leaseward_failover_total[15m]))
            + increase(leaseward_server_restarts_total[15m])
          ) > 2.5
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.server }} failed 3 or more times in 15 minutes"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardserverflapping
      - alert: LeasewardServiceDown
        expr: |
          max by (job, service) (
            leaseward_service_state{state="active"}
            and on (job, instance) leaseward_raft_has_leader == 1
          ) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Service {{ $labels.service }} is not active"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardservicedown
      - alert: LeasewardTimerFailing
        expr: |
          max by (job, timer) (
            ((leaseward_timer_failing == 1 or leaseward_timer_overdue_seconds > 60) unless leaseward_timer_paused == 1)
            and on (job, instance) leaseward_raft_has_leader == 1
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Timer {{ $labels.timer }} failed or is overdue"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardtimerfailing
      - alert: LeasewardKeyStoreNearQuota
        expr: |
          max by (job) (
            leaseward_kv_bytes / leaseward_kv_quota_bytes and on (job, instance) leaseward_raft_has_leader == 1
          ) >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The key-value store uses at least 80% of its quota"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardkeystorenearquota
      - alert: LeasewardConfigOutOfSync
        expr: |
          max by (job, set) (
            leaseward_config_members{state!~"applied|disabled|lost"}
            and on (job, instance) leaseward_raft_has_leader == 1
          ) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Members of config set {{ $labels.set }} are out of sync"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardconfigoutofsync
      - alert: LeasewardCertificateExpiring
        expr: |
          max by (job, name) (
            leaseward_cert_expiry_seconds
            and on (job, instance) leaseward_raft_has_leader == 1
          ) < 3 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.name }} expires within 3 days"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardcertificateexpiring
      - alert: LeasewardCaExpiring
        expr: min by (job, subject) (leaseward_ca_expiry_seconds) < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The CA certificate {{ $labels.subject }} expires within 14 days"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardcaexpiring
      - alert: LeasewardDatabaseCertificateExpiring
        expr: min by (job, instance) (leaseward_database_cert_expiry_seconds) < 3 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of the database connection of {{ $labels.instance }} expires within 3 days"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewarddatabasecertificateexpiring
      - alert: LeasewardReceiverFailing
        expr: |
          max by (job, receiver) (
            leaseward_receiver_failing
            and on (job, instance) leaseward_raft_has_leader == 1
          ) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Notifications to {{ $labels.receiver }} fail"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardreceiverfailing
      - alert: LeasewardBackupOld
        expr: |
          min by (job, instance) (
            leaseward_wall_clock_seconds - leaseward_backup_timestamp_seconds - 1.5 * leaseward_backup_interval_seconds
          ) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no recent backup"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardbackupold
      # Every other problem, including the kinds of later releases. The alert has the problem's severity.
      - alert: LeasewardProblem
        expr: |
          min by (job, problem, object, place, severity) (
            leaseward_problem_start_time_seconds{
              severity!="info",
              problem!~"(server|service)_(down|failed|halted|flapping)|timer_.*|(machine|voter)_lost|no_leader",
              problem!~"database_unusable|disk_slow|clock_offset|keys_near_quota|config_(rejected|drifted)",
              problem!~"receiver_failing|maintenance|backup_missing"
            }
            and on (job, instance) leaseward_raft_has_leader == 1
          )
        for: 10m
        annotations:
          summary: "{{ $labels.object }} has the problem {{ $labels.problem }}"
          runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardproblem
