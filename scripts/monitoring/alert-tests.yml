# Tests of prometheus-alerts.yml, for `promtool test rules`. In each, the instance `bad` must raise
# the alert and the instance `good` must not.
rule_files: [../package/prometheus-alerts.yml]
tests:
  - name: KvorumNodeUnreachable
    interval: 1m
    input_series:
      - {series: 'up{instance="bad",job="kvorum"}', values: 0x60}
      - {series: 'up{instance="good",job="kvorum"}', values: 1x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumNodeUnreachable",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumNoNodeScraped
    interval: 1m
    input_series:
      - {series: 'kvorum_ready{instance="first"}', values: 1x5 stale}
      - {series: 'kvorum_ready{instance="last"}', values: 1x30 stale}
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumNoNodeScraped",alertstate="firing"})
        eval_time: 25m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumNoNodeScraped",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]

  - name: KvorumNodeNotReady
    interval: 1m
    input_series:
      - {series: 'kvorum_ready{instance="bad"}', values: 0x60}
      - {series: 'kvorum_ready{instance="good"}', values: 0x60}
      - {series: 'kvorum_loading{instance="bad"}', values: 0x60}
      - {series: 'kvorum_loading{instance="good"}', values: 1x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumNodeNotReady",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumNodeLoadingForLong
    interval: 1m
    input_series:
      - {series: 'kvorum_loading{instance="bad"}', values: 1x60}
      - {series: 'kvorum_loading{instance="good"}', values: 1x10 0x50}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumNodeLoadingForLong",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumMemberDown
    interval: 1m
    input_series:
      - {series: 'kvorum_member_up{instance="a",member="bad"}', values: 0x60}
      - {series: 'kvorum_member_up{instance="b",member="bad"}', values: 0x60}
      - {series: 'kvorum_member_up{instance="a",member="good"}', values: 1x38 0 1x20}
    promql_expr_test:
      - expr: count by (member) (ALERTS{alertname="KvorumMemberDown",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{member="bad"}', value: 1}]

  - name: KvorumNoVoterMajority
    interval: 1m
    input_series:
      - {series: 'kvorum_voters{instance="bad"}', values: 4x60}
      - {series: 'kvorum_voters{instance="good"}', values: 3x60}
      - {series: 'kvorum_reachable_voters{instance="bad"}', values: 2x60}
      - {series: 'kvorum_reachable_voters{instance="good"}', values: 2x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumNoVoterMajority",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumLinearGroupHasNoLeader
    interval: 1m
    input_series:
      - {series: 'kvorum_linear_has_leader{instance="bad",group="0"}', values: 0x60}
      - {series: 'kvorum_linear_has_leader{instance="good",group="0"}', values: 1x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumLinearGroupHasNoLeader",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumRequestsInDoubt
    interval: 1m
    input_series:
      - {series: 'kvorum_linear_requests_in_doubt{instance="bad",group="0"}', values: 1x60}
      - {series: 'kvorum_linear_requests_in_doubt{instance="good",group="0"}', values: 0x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumRequestsInDoubt",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumReplicationLag
    interval: 1m
    input_series:
      - {series: 'kvorum_member_lag_seconds{instance="bad",member="n2"}', values: 45x60}
      - {series: 'kvorum_member_lag_seconds{instance="good",member="n2"}', values: 45x60}
      - {series: 'kvorum_member_up{instance="bad",member="n2"}', values: 1x60}
      - {series: 'kvorum_member_up{instance="good",member="n2"}', values: 0x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumReplicationLag",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumRegionLagging
    interval: 1m
    input_series:
      - {series: 'kvorum_region_lag_seconds{instance="one",region="bad"}', values: 0+60x60}
      - {series: 'kvorum_region_lag_seconds{instance="one",region="good"}', values: 2x60}
    promql_expr_test:
      - expr: count by (region) (ALERTS{alertname="KvorumRegionLagging",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{region="bad"}', value: 1}]

  - name: KvorumVnodesUnsettled
    interval: 1m
    input_series:
      - {series: 'kvorum_unsettled_vnodes{instance="bad"}', values: 12x60}
      - {series: 'kvorum_unsettled_vnodes{instance="good"}', values: 12x10 0x50}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumVnodesUnsettled",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumHintsNearLimit
    interval: 1m
    input_series:
      - {series: 'kvorum_hints_bytes{instance="bad"}', values: 90x60}
      - {series: 'kvorum_hints_bytes{instance="good"}', values: 70x60}
      - {series: 'kvorum_hints_max_bytes{instance="bad"}', values: 100x60}
      - {series: 'kvorum_hints_max_bytes{instance="good"}', values: 100x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumHintsNearLimit",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumTombstonesOverdue
    interval: 1m
    input_series:
      - {series: 'kvorum_overdue_tombstones_age_seconds{instance="bad"}', values: 3600+60x60}
      - {series: 'kvorum_overdue_tombstones_age_seconds{instance="good"}', values: 600x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumTombstonesOverdue",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumRequestsRejected
    interval: 1m
    input_series:
      - {series: 'kvorum_noquorum_total{instance="bad"}', values: 0+30x60}
      - {series: 'kvorum_noquorum_total{instance="good"}', values: 0x38 5x21}
      - {series: 'kvorum_clusterdown_total{instance="bad"}', values: 0x60}
      - {series: 'kvorum_clusterdown_total{instance="good"}', values: 0x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumRequestsRejected",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumWritesUncertain
    interval: 1m
    input_series:
      - {series: 'kvorum_uncertain_total{instance="bad"}', values: 0+30x60}
      - {series: 'kvorum_uncertain_total{instance="good"}', values: 0x38 5x21}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumWritesUncertain",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumLogWriteFailing
    interval: 1m
    input_series:
      - {series: 'kvorum_log_write_failing{instance="bad"}', values: 1x60}
      - {series: 'kvorum_log_write_failing{instance="good"}', values: 0x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumLogWriteFailing",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumDiskStalled
    interval: 1m
    input_series:
      - {series: 'kvorum_disk_stalled{instance="bad"}', values: 1x60}
      - {series: 'kvorum_disk_stepped_down{instance="bad"}', values: 1x60}
      - {series: 'kvorum_disk_stalled{instance="good"}', values: 0x39 1 0x20}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumDiskStalled",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumVnodesDamaged
    interval: 1m
    input_series:
      - {series: 'kvorum_damaged_vnodes{instance="bad"}', values: 2x60}
      - {series: 'kvorum_damaged_vnodes{instance="good"}', values: 0x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumVnodesDamaged",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumFilesDamaged
    interval: 1m
    input_series:
      - {series: 'kvorum_damaged_files{instance="bad"}', values: 1x60}
      - {series: 'kvorum_damaged_files{instance="good"}', values: 0x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumFilesDamaged",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumKeysUnreadable
    interval: 1m
    input_series:
      - {series: 'kvorum_unreadable_keys{instance="bad"}', values: 1x60}
      - {series: 'kvorum_unreadable_keys{instance="good"}', values: 0x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumKeysUnreadable",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumScrubOverdue
    interval: 1m
    input_series:
      - {series: 'kvorum_last_scrub_timestamp_seconds{instance="bad"}', values: -1400000x180}
      - {series: 'kvorum_last_scrub_timestamp_seconds{instance="good"}', values: -600000x180}
      - {series: 'kvorum_last_scrub_timestamp_seconds{instance="new"}', values: 0x180}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumScrubOverdue",alertstate="firing"})
        eval_time: 150m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumForeignDirectory
    interval: 1m
    input_series:
      - {series: 'kvorum_member_foreign{instance="a",member="bad"}', values: 1x60}
      - {series: 'kvorum_member_foreign{instance="a",member="good"}', values: 0x60}
    promql_expr_test:
      - expr: count by (member) (ALERTS{alertname="KvorumForeignDirectory",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{member="bad"}', value: 1}]

  - name: KvorumSilentLoss
    interval: 1m
    input_series:
      - {series: 'kvorum_silent_losses_total{instance="bad"}', values: 2x60}
      - {series: 'kvorum_silent_losses_total{instance="good"}', values: 0x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumSilentLoss",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumKeysSetAside
    interval: 1m
    input_series:
      - {series: 'kvorum_set_aside_files_after_loss{instance="bad"}', values: 2x60}
      - {series: 'kvorum_set_aside_files_after_loss{instance="good"}', values: 0x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumKeysSetAside",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumMemoryNearlyFull
    interval: 1m
    input_series:
      - {series: 'kvorum_memory_used_bytes{instance="bad"}', values: 95x60}
      - {series: 'kvorum_memory_used_bytes{instance="good"}', values: 99x60}
      - {series: 'kvorum_memory_limit_bytes{instance="bad"}', values: 100x60}
      - {series: 'kvorum_memory_limit_bytes{instance="good"}', values: 100x60}
      - {series: 'kvorum_maxmemory_bytes{instance="bad"}', values: 0x60}
      - {series: 'kvorum_maxmemory_bytes{instance="good"}', values: 100x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumMemoryNearlyFull",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumOutOfMemory
    interval: 1m
    input_series:
      - {series: 'kvorum_oom_total{instance="bad"}', values: 0+30x60}
      - {series: 'kvorum_oom_total{instance="good"}', values: 7x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumOutOfMemory",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumDiskNearlyFull
    interval: 1m
    input_series:
      - {series: 'kvorum_disk_used_bytes{instance="bad"}', values: 90x60}
      - {series: 'kvorum_disk_used_bytes{instance="good"}', values: 80x60}
      - {series: 'kvorum_disk_limit_bytes{instance="bad"}', values: 100x60}
      - {series: 'kvorum_disk_limit_bytes{instance="good"}', values: 100x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumDiskNearlyFull",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumBackupOverdue
    interval: 1m
    input_series:
      - {series: 'kvorum_last_backup_timestamp_seconds{job="bad"}', values: 60x1700}
      - {series: 'kvorum_last_backup_timestamp_seconds{job="good",instance="a"}', values: 60x1700}
      - {series: 'kvorum_last_backup_timestamp_seconds{job="good",instance="b"}', values: 9000x1700}
      - {series: 'kvorum_last_backup_timestamp_seconds{job="never"}', values: 0x1700}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="KvorumBackupOverdue",alertstate="firing"})
        eval_time: 27h
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - name: KvorumBackupBehind
    interval: 1m
    input_series:
      - {series: 'kvorum_last_backup_round_timestamp_seconds{job="bad"}', values: 60x30}
      - {series: 'kvorum_last_backup_round_timestamp_seconds{job="good"}', values: 1+60x30}
      - {series: 'kvorum_last_backup_round_timestamp_seconds{job="stopped"}', values: 60x5 0x25}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="KvorumBackupBehind",alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - name: KvorumExportBehind
    interval: 1m
    input_series:
      - {series: 'kvorum_last_export_round_timestamp_seconds{job="bad"}', values: 60x30}
      - {series: 'kvorum_last_export_round_timestamp_seconds{job="good"}', values: 1+60x30}
      - {series: 'kvorum_last_export_round_timestamp_seconds{job="stopped"}', values: 60x5 0x25}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="KvorumExportBehind",alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - name: KvorumNoBackup
    interval: 1m
    input_series:
      - {series: 'kvorum_last_backup_timestamp_seconds{job="bad"}', values: 0x1700}
      - {series: 'kvorum_last_backup_timestamp_seconds{job="good"}', values: 0x1400 84000x300}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="KvorumNoBackup",alertstate="firing"})
        eval_time: 27h
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - name: KvorumClientsNearLimit
    interval: 1m
    input_series:
      - {series: 'kvorum_connected_clients{instance="bad"}', values: 95x60}
      - {series: 'kvorum_connected_clients{instance="good"}', values: 50x60}
      - {series: 'kvorum_max_clients{instance="bad"}', values: 100x60}
      - {series: 'kvorum_max_clients{instance="good"}', values: 100x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumClientsNearLimit",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumSettingsDiffer
    interval: 1m
    input_series:
      - {series: 'kvorum_differing_settings{instance="bad"}', values: 1x60}
      - {series: 'kvorum_differing_settings{instance="good"}', values: 0x30 1x29}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumSettingsDiffer",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumUnprovenExpiry
    interval: 1m
    input_series:
      - {series: 'kvorum_expired_keys_unproven_total{instance="bad"}', values: 0+30x60}
      - {series: 'kvorum_expired_keys_unproven_total{instance="good"}', values: 5x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumUnprovenExpiry",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumClockSkewed
    interval: 1m
    input_series:
      - {series: 'kvorum_clock_skewed{instance="bad"}', values: 1x60}
      - {series: 'kvorum_clock_skewed{instance="good"}', values: 0x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumClockSkewed",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: KvorumCertificateExpiring
    interval: 1m
    input_series:
      - {series: 'kvorum_tls_certificate_expires_in_seconds{instance="bad"}', values: 86400x60}
      - {series: 'kvorum_tls_certificate_expires_in_seconds{instance="good"}', values: 2592000x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvorumCertificateExpiring",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
