# Run with `promtool test rules alerts.test.yml`.
# Each alert must fire for the job "leaseward", and stay silent for the job "leaseward-ok".
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - series: up{job="leaseward",instance="n1"}
        values: 0+0x30
      - series: up{job="leaseward-ok",instance="n1"}
        values: 1+0x30
    alert_rule_test:
      - {alertname: LeasewardNodeDown, eval_time: 0m, exp_alerts: []}
      - alertname: LeasewardNodeDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: warning, instance: n1}
            exp_annotations:
              summary: Prometheus cannot scrape n1
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardnodedown
  - interval: 1m
    input_series:
      - series: leaseward_raft_has_leader{job="leaseward",instance="n1"}
        values: 0+0x30
      - series: leaseward_raft_has_leader{job="leaseward-ok",instance="n1"}
        values: 1+0x30
    alert_rule_test:
      - {alertname: LeasewardNoLeader, eval_time: 0m, exp_alerts: []}
      - alertname: LeasewardNoLeader
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: critical}
            exp_annotations:
              summary: No node reports a leader
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardnoleader
  - interval: 1m
    input_series:
      - series: leaseward_quorum_nodes{job="leaseward",instance="n1",state="up"}
        values: 2+0x30
      - series: leaseward_quorum_nodes{job="leaseward",instance="n1",state="down"}
        values: 1+0x30
      - series: leaseward_quorum_nodes_needed{job="leaseward",instance="n1"}
        values: 2+0x30
      - series: leaseward_raft_has_leader{job="leaseward",instance="n1"}
        values: 1+0x30
      - series: leaseward_quorum_nodes{job="leaseward-ok",instance="n1",state="up"}
        values: 4+0x30
      - series: leaseward_quorum_nodes{job="leaseward-ok",instance="n1",state="down"}
        values: 1+0x30
      - series: leaseward_quorum_nodes_needed{job="leaseward-ok",instance="n1"}
        values: 3+0x30
      - series: leaseward_raft_has_leader{job="leaseward-ok",instance="n1"}
        values: 1+0x30
    alert_rule_test:
      - {alertname: LeasewardQuorumAtRisk, eval_time: 0m, exp_alerts: []}
      - alertname: LeasewardQuorumAtRisk
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: critical}
            exp_annotations:
              summary: One more voter failure stops the cluster
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardquorumatrisk
  - interval: 1m
    input_series:
      - series: leaseward_raft_leader_changes_total{job="leaseward",instance="n1"}
        values: 0+1x30
      - series: leaseward_raft_leader_changes_total{job="leaseward-ok",instance="n1"}
        values: 0+0x15 1+0x15
    alert_rule_test:
      - {alertname: LeasewardLeaderFlapping, eval_time: 0m, exp_alerts: []}
      - alertname: LeasewardLeaderFlapping
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: warning}
            exp_annotations:
              summary: The leader changed more than 3 times in 15 minutes
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardleaderflapping
  - interval: 1m
    input_series:
      - series: leaseward_database_up{job="leaseward",instance="n1"}
        values: 0+0x30
      - series: leaseward_database_up{job="leaseward-ok",instance="n1"}
        values: 1+0x30
    alert_rule_test:
      - {alertname: LeasewardDatabaseUnusable, eval_time: 0m, exp_alerts: []}
      - alertname: LeasewardDatabaseUnusable
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: critical, instance: n1}
            exp_annotations:
              summary: n1 cannot use the leasing database
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewarddatabaseunusable
  - interval: 1m
    input_series:
      - series: leaseward_storage_fsync_seconds_bucket{job="leaseward",instance="n1",le="0.1"}
        values: 0+90x30
      - series: leaseward_storage_fsync_seconds_count{job="leaseward",instance="n1"}
        values: 0+100x30
      - series: leaseward_storage_fsync_seconds_bucket{job="leaseward-ok",instance="n1",le="0.1"}
        values: 0+100x30
      - series: leaseward_storage_fsync_seconds_count{job="leaseward-ok",instance="n1"}
        values: 0+100x30
    alert_rule_test:
      - {alertname: LeasewardSlowDisk, eval_time: 0m, exp_alerts: []}
      - alertname: LeasewardSlowDisk
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: warning, instance: n1}
            exp_annotations:
              summary: Over 1% of the syncs on n1 exceed 100 ms
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardslowdisk
  - interval: 1m
    input_series:
      - series: leaseward_clock_offset_seconds{job="leaseward",instance="n1"}
        values: -2+0x30
      - series: leaseward_clock_offset_seconds{job="leaseward-ok",instance="n1"}
        values: 0.2+0x30
    alert_rule_test:
      - {alertname: LeasewardClockOffset, eval_time: 0m, exp_alerts: []}
      - alertname: LeasewardClockOffset
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: warning, instance: n1}
            exp_annotations:
              summary: The clock of n1 is over 1 s from that of the leader
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardclockoffset
  - interval: 1m
    input_series:
      - series: leaseward_lease_margin_seconds_bucket{job="leaseward",instance="n1",le="0.5"}
        values: 0+1x30
      - series: leaseward_lease_margin_seconds_bucket{job="leaseward-ok",instance="n1",le="0.5"}
        values: 7+0x30
    alert_rule_test:
      - {alertname: LeasewardLeaseMarginLow, eval_time: 0m, exp_alerts: []}
      - alertname: LeasewardLeaseMarginLow
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: warning}
            exp_annotations:
              summary: Sessions are renewed within 500 ms of expiry
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardleasemarginlow
  - interval: 1m
    input_series:
      - series: leaseward_machines{job="leaseward",instance="n1",state="lost"}
        values: 1+0x30
      - series: leaseward_raft_has_leader{job="leaseward",instance="n1"}
        values: 1+0x30
      - series: leaseward_machines{job="leaseward-ok",instance="n1",state="lost"}
        values: 0+0x30
      - series: leaseward_raft_has_leader{job="leaseward-ok",instance="n1"}
        values: 1+0x30
    alert_rule_test:
      - {alertname: LeasewardMachineLost, eval_time: 0m, exp_alerts: []}
      - alertname: LeasewardMachineLost
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: warning}
            exp_annotations:
              summary: A machine is disconnected
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardmachinelost
  - interval: 1m
    input_series:
      - series: leaseward_server_state{job="leaseward",instance="n1",server="web",state="running"}
        values: 0+0x30
      - series: leaseward_server_state{job="leaseward",instance="n1",server="web",state="stopped"}
        values: 0+0x30
      - series: leaseward_raft_has_leader{job="leaseward",instance="n1"}
        values: 1+0x30
      - series: leaseward_server_state{job="leaseward-ok",instance="n1",server="web",state="running"}
        values: 0+0x30
      - series: leaseward_server_state{job="leaseward-ok",instance="n1",server="web",state="stopped"}
        values: 1+0x30
      - series: leaseward_raft_has_leader{job="leaseward-ok",instance="n1"}
        values: 1+0x30
    alert_rule_test:
      - {alertname: LeasewardServerDown, eval_time: 0m, exp_alerts: []}
      - alertname: LeasewardServerDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: critical, server: web}
            exp_annotations:
              summary: Server web is not running
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardserverdown
  - interval: 1m
    input_series:
      - series: leaseward_failover_total{job="leaseward",instance="n1",server="web",reason="crashed"}
        values: 0+0x15 1+0x15
      - series: leaseward_server_restarts_total{job="leaseward",instance="n1",server="web"}
        values: 0+0x15 2+0x15
      - series: leaseward_failover_total{job="leaseward-ok",instance="n1",server="web",reason="crashed"}
        values: 0+0x15 1+0x15
      - series: leaseward_server_restarts_total{job="leaseward-ok",instance="n1",server="web"}
        values: 0+0x15 1+0x15
    alert_rule_test:
      - {alertname: LeasewardServerFlapping, eval_time: 0m, exp_alerts: []}
      - alertname: LeasewardServerFlapping
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: warning, server: web}
            exp_annotations:
              summary: Server web failed 3 or more times in 15 minutes
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardserverflapping
  - interval: 1m
    input_series:
      - series: leaseward_service_state{job="leaseward",instance="n1",service="queue",state="active"}
        values: 0+0x30
      - series: leaseward_raft_has_leader{job="leaseward",instance="n1"}
        values: 1+0x30
      - series: leaseward_service_state{job="leaseward-ok",instance="n1",service="queue",state="active"}
        values: 1+0x30
      - series: leaseward_raft_has_leader{job="leaseward-ok",instance="n1"}
        values: 1+0x30
    alert_rule_test:
      - {alertname: LeasewardServiceDown, eval_time: 0m, exp_alerts: []}
      - alertname: LeasewardServiceDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: critical, service: queue}
            exp_annotations:
              summary: Service queue is not active
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardservicedown
  - interval: 1m
    input_series:
      - series: leaseward_timer_failing{job="leaseward",instance="n1",timer="report"}
        values: 1+0x30
      - series: leaseward_timer_paused{job="leaseward",instance="n1",timer="report"}
        values: 0+0x30
      - series: leaseward_raft_has_leader{job="leaseward",instance="n1"}
        values: 1+0x30
      - series: leaseward_timer_failing{job="leaseward-ok",instance="n1",timer="report"}
        values: 1+0x30
      - series: leaseward_timer_paused{job="leaseward-ok",instance="n1",timer="report"}
        values: 1+0x30
      - series: leaseward_raft_has_leader{job="leaseward-ok",instance="n1"}
        values: 1+0x30
    alert_rule_test:
      - {alertname: LeasewardTimerFailing, eval_time: 0m, exp_alerts: []}
      - alertname: LeasewardTimerFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: warning, timer: report}
            exp_annotations:
              summary: Timer report failed or is overdue
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardtimerfailing
  - interval: 1m
    input_series:
      - series: leaseward_kv_bytes{job="leaseward",instance="n1"}
        values: 70+1x30
      - series: leaseward_kv_quota_bytes{job="leaseward",instance="n1"}
        values: 100+0x30
      - series: leaseward_raft_has_leader{job="leaseward",instance="n1"}
        values: 1+0x30
    alert_rule_test:
      - {alertname: LeasewardKeyStoreNearQuota, eval_time: 9m, exp_alerts: []}
      - alertname: LeasewardKeyStoreNearQuota
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: warning}
            exp_annotations:
              summary: The key-value store uses at least 80% of its quota
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardkeystorenearquota
  - interval: 1m
    input_series:
      - series: leaseward_config_members{job="leaseward",instance="n1",set="app",state="rejected"}
        values: 1+0x30
      - series: leaseward_config_members{job="leaseward",instance="n1",set="app",state="applied"}
        values: 2+0x30
      - series: leaseward_raft_has_leader{job="leaseward",instance="n1"}
        values: 1+0x30
      - series: leaseward_config_members{job="leaseward-ok",instance="n1",set="app",state="rejected"}
        values: 0+0x30
      - series: leaseward_config_members{job="leaseward-ok",instance="n1",set="app",state="applied"}
        values: 3+0x30
      - series: leaseward_raft_has_leader{job="leaseward-ok",instance="n1"}
        values: 1+0x30
    alert_rule_test:
      - {alertname: LeasewardConfigOutOfSync, eval_time: 0m, exp_alerts: []}
      - alertname: LeasewardConfigOutOfSync
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: warning, set: app}
            exp_annotations:
              summary: Members of config set app are out of sync
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardconfigoutofsync
  - interval: 1m
    input_series:
      - series: leaseward_cert_expiry_seconds{job="leaseward",instance="n1",name="m1"}
        values: 3600+0x30
      - series: leaseward_raft_has_leader{job="leaseward",instance="n1"}
        values: 1+0x30
      - series: leaseward_cert_expiry_seconds{job="leaseward-ok",instance="n1",name="m1"}
        values: 900000+0x30
      - series: leaseward_raft_has_leader{job="leaseward-ok",instance="n1"}
        values: 1+0x30
    alert_rule_test:
      - {alertname: LeasewardCertificateExpiring, eval_time: 0m, exp_alerts: []}
      - alertname: LeasewardCertificateExpiring
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: warning, name: m1}
            exp_annotations:
              summary: The certificate of m1 expires within 3 days
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardcertificateexpiring
  - interval: 1m
    input_series:
      - series: leaseward_wall_clock_seconds{job="leaseward",instance="n1"}
        values: 100000+60x30
      - series: leaseward_backup_timestamp_seconds{job="leaseward",instance="n1"}
        values: 30000+0x30
      - series: leaseward_backup_interval_seconds{job="leaseward",instance="n1"}
        values: 43200+0x30
      - series: leaseward_wall_clock_seconds{job="leaseward-ok",instance="n1"}
        values: 100000+60x30
      - series: leaseward_backup_timestamp_seconds{job="leaseward-ok",instance="n1"}
        values: 50000+0x30
      - series: leaseward_backup_interval_seconds{job="leaseward-ok",instance="n1"}
        values: 43200+0x30
    alert_rule_test:
      - {alertname: LeasewardBackupOld, eval_time: 0m, exp_alerts: []}
      - alertname: LeasewardBackupOld
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: warning, instance: n1}
            exp_annotations:
              summary: n1 has no recent backup
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardbackupold
  - interval: 1m
    input_series:
      - series: leaseward_ca_expiry_seconds{job="leaseward",subject="CN=ca"}
        values: 3600+0x30
      - series: leaseward_ca_expiry_seconds{job="leaseward-ok",subject="CN=ca"}
        values: 9000000+0x30
    alert_rule_test:
      - {alertname: LeasewardCaExpiring, eval_time: 0m, exp_alerts: []}
      - alertname: LeasewardCaExpiring
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: warning, subject: CN=ca}
            exp_annotations:
              summary: The CA certificate CN=ca expires within 14 days
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardcaexpiring
  - interval: 1m
    input_series:
      - series: leaseward_database_cert_expiry_seconds{job="leaseward",instance="n1"}
        values: 3600+0x30
      - series: leaseward_database_cert_expiry_seconds{job="leaseward-ok",instance="n1"}
        values: 9000000+0x30
    alert_rule_test:
      - {alertname: LeasewardDatabaseCertificateExpiring, eval_time: 0m, exp_alerts: []}
      - alertname: LeasewardDatabaseCertificateExpiring
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: warning, instance: n1}
            exp_annotations:
              summary: A certificate of the database connection of n1 expires within 3 days
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewarddatabasecertificateexpiring
  - interval: 1m
    input_series:
      - series: leaseward_raft_has_leader{job="leaseward",instance="n1"}
        values: 1+0x30
      - series: leaseward_raft_has_leader{job="leaseward-ok",instance="n1"}
        values: 1+0x30
      - series: leaseward_receiver_failing{job="leaseward",instance="n1",receiver="ops"}
        values: 1+0x30
      - series: leaseward_receiver_failing{job="leaseward-ok",instance="n1",receiver="ops"}
        values: 0+0x30
      - series: leaseward_problem_start_time_seconds{job="leaseward",instance="n1",problem="disk_full",object="node/n2",severity="warning"}
        values: 7+0x30
      - series: leaseward_problem_start_time_seconds{job="leaseward-ok",instance="n1",problem="ca_rotating",object="cluster/access",severity="info"}
        values: 7+0x30
    alert_rule_test:
      - {alertname: LeasewardProblem, eval_time: 0m, exp_alerts: []}
      - alertname: LeasewardReceiverFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: warning, receiver: ops}
            exp_annotations:
              summary: Notifications to ops fail
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardreceiverfailing
      - alertname: LeasewardProblem
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: leaseward, severity: warning, problem: disk_full, object: node/n2}
            exp_annotations:
              summary: node/n2 has the problem disk_full
              runbook_url: file:///usr/share/leaseward/manual/reference/alerts.md#leasewardproblem
