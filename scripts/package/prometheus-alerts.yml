# Prometheus alert rules for Kvorum. docs/monitoring.md has the scrape configuration.
# KvorumNodeUnreachable expects the job to be named kvorum.
groups:
  - name: kvorum
    rules:
      - alert: KvorumNodeUnreachable
        expr: up{job="kvorum"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: >-
            The process is down, or its admin port cannot be reached. Check the machine, then the
            log.

      # Service discovery drops a pod that has no address, so `up` cannot show it.
      - alert: KvorumNoNodeScraped
        expr: absent(kvorum_ready)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No node of Kvorum is being scraped"
          description: >-
            No node runs, or Prometheus finds none, so no other rule can fire. Check the pods or
            machines, then the targets of Prometheus.

      - alert: KvorumNodeNotReady
        expr: kvorum_ready == 0 and kvorum_loading == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not serve reads and writes"
          description: "`kvorum health --ready` on the node gives the reason."

      - alert: KvorumNodeLoadingForLong
        expr: kvorum_loading == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is still loading its data"
          description: "`INFO persistence` shows the progress. A restart would begin again."

      - alert: KvorumMemberDown
        expr: count by (job, member) (kvorum_member_up == 0)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes cannot reach {{ $labels.member }}"
          description: >-
            Its keys have fewer replicas. Restart it, repair the network, or replace it with `kvorum
            cluster commit replace`.

      - alert: KvorumNoVoterMajority
        expr: kvorum_voters > 0 and kvorum_reachable_voters * 2 <= kvorum_voters
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reaches no majority of the voters"
          description: >-
            Members and keyspaces cannot be changed. Bring back the voters that `kvorum cluster
            status` lists.

      - alert: KvorumLinearGroupHasNoLeader
        expr: kvorum_linear_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Linear group {{ $labels.group }} has no leader on {{ $labels.instance }}"
          description: >-
            Its keys can be neither read nor written. `INFO linear` names its prefix and voters;
            bring back a majority of them.

      - alert: KvorumRequestsInDoubt
        expr: kvorum_linear_requests_in_doubt > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Requests across shards are in doubt in group {{ $labels.group }} on {{ $labels.instance }}"
          description: >-
            Their keys stay locked until all their shards have a leader. `kvorum status` shows
            which has none.

      - alert: KvorumReplicationLag
        expr: kvorum_member_lag_seconds > 30 and kvorum_member_up == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.member }} is {{ $value | humanizeDuration }} behind {{ $labels.instance }}
          description: >-
            The member is reachable but does not keep up. Check its disk and CPU, and the network.

      - alert: KvorumRegionLagging
        expr: max without (instance) (kvorum_region_lag_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            Only region {{ $labels.region }} has its writes of the last {{ $value | humanizeDuration }}
          description: >-
            Losing the region would lose them. The link between the regions is cut, or slower than
            the writes.

      - alert: KvorumVnodesUnsettled
        expr: kvorum_unsettled_vnodes > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} vnodes of {{ $labels.instance }} may have missed writes"
          description: >-
            Anti-entropy repair has not finished. Look for members that are down in `kvorum status`,
            or raise exchange-rate.

      - alert: KvorumHintsNearLimit
        expr: kvorum_hints_bytes / (kvorum_hints_max_bytes > 0) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            Hints on {{ $labels.instance }} take {{ $value | humanizePercentage }} of hints-max
          description: >-
            At the limit, writes that need a fallback replica are rejected. Bring back or remove the
            member that is down.

      - alert: KvorumTombstonesOverdue
        expr: kvorum_overdue_tombstones_age_seconds > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has kept deletes for {{ $value | humanizeDuration }}"
          description: >-
            Deleted keys take memory until every replica knows of them. deletes_remembered_for in
            `INFO quorum` names the members to bring back or remove.

      - alert: KvorumRequestsRejected
        expr: rate(kvorum_noquorum_total[2m]) + rate(kvorum_clusterdown_total[2m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} answers NOQUORUM or CLUSTERDOWN"
          description: "Too few replicas are available. `kvorum status` shows which are missing."

      - alert: KvorumWritesUncertain
        expr: rate(kvorum_uncertain_total[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} answers UNCERTAIN"
          description: >-
            Writes time out before W replicas have them. Look for a slow or flapping member in
            `kvorum status`.

      - alert: KvorumLogWriteFailing
        expr: kvorum_log_write_failing == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write its log"
          description: >-
            The node rejects writes. `INFO persistence` shows the error; free disk space or replace
            the disk.

      - alert: KvorumDiskStalled
        expr: kvorum_disk_stalled == 1 or kvorum_disk_stepped_down == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} does not answer in time"
          description: >-
            The node steps down if others can take over, and returns when its disk does. Check the
            volume and the kernel's log, or replace the node.

      - alert: KvorumVnodesDamaged
        expr: kvorum_damaged_vnodes > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} vnodes of {{ $labels.instance }} have lost records"
          description: >-
            No replica has restored them. Bring back their other replicas, or see docs/recovery.md.

      - alert: KvorumFilesDamaged
        expr: kvorum_damaged_files > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found files missing or damaged"
          description: >-
            Its peers restore what they have, and `kvorum status` names the files. Check its disk,
            and that nothing removes files from its data directory.

      - alert: KvorumKeysUnreadable
        expr: kvorum_unreadable_keys > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot read the damaged values of {{ $value }} keys"
          description: >-
            No replica has restored them. `kvorum status` names the keys. Bring back their other
            replicas, or see docs/recovery.md.

      - alert: KvorumScrubOverdue
        expr: time() - (kvorum_last_scrub_timestamp_seconds != 0) > 15 * 86400
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has finished no scrub for 15 days"
          description: >-
            Damage on its disk may go unnoticed. Raise its `scrub-rate`, or run
            `kvorum repair --scrub`.

      - alert: KvorumForeignDirectory
        expr: max by (job, member) (kvorum_member_foreign) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The data directory of {{ $labels.member }} shares no history with the others"
          description: >-
            The node stays apart. Check which volumes are mounted, and follow `kvorum status`.

      - alert: KvorumSilentLoss
        expr: kvorum_silent_losses_total > 0
        labels: {severity: warning}
        annotations:
          summary: "The files of {{ $labels.instance }} lacked values of {{ $value }} keys"
          description: >-
            It has taken them back from the other replicas. Find out what has changed its files, or
            replace its disk. CONFIG RESETSTAT ends this alert.

      - alert: KvorumKeysSetAside
        expr: kvorum_set_aside_files_after_loss > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has set aside keys after the loss of a disk"
          description: >-
            They were deleted, or it had their only copy. `kvorum status` prints the command that
            restores them.

      - alert: KvorumMemoryNearlyFull
        expr: >-
          kvorum_memory_used_bytes / (kvorum_memory_limit_bytes > 0) > 0.9 and
          kvorum_maxmemory_bytes == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory"
          description: >-
            The system may kill the process. Set maxmemory, so that cold values move to disk, or add
            nodes.

      - alert: KvorumOutOfMemory
        expr: rate(kvorum_oom_total[2m]) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} answers OOM"
          description: >-
            Nothing more can be spilled or evicted. Raise maxmemory or maxdisk, set an eviction
            policy, or add nodes.

      - alert: KvorumDiskNearlyFull
        expr: kvorum_disk_used_bytes / (kvorum_disk_limit_bytes > 0) > 0.85
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its disk space"
          description: "A node with a full disk rejects writes. Free or add space, or add nodes."

      - alert: KvorumBackupOverdue
        expr: time() - (max by (job) (kvorum_last_backup_timestamp_seconds) > 0) > 26 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The last good backup is {{ $value | humanizeDuration }} old"
          description: >-
            See why `kvorum backup` fails: `journalctl -u kvorum-backup`, or the log of the CronJob.

      - alert: KvorumBackupBehind
        expr: >-
          time() - max by (job) (kvorum_last_backup_round_timestamp_seconds) > 600
          and quantile by (job) (0.5, kvorum_last_backup_round_timestamp_seconds) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The continuous backup has stored nothing for {{ $value | humanizeDuration }}"
          description: >-
            Later moments cannot be restored. See why: `journalctl -u kvorum-backup-follow`.

      - alert: KvorumExportBehind
        expr: >-
          time() - max by (job) (kvorum_last_export_round_timestamp_seconds) > 600
          and quantile by (job) (0.5, kvorum_last_export_round_timestamp_seconds) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The export's target has got nothing for {{ $value | humanizeDuration }}"
          description: >-
            See what `kvorum export --follow` prints, or start it again.

      - alert: KvorumNoBackup
        expr: max by (job) (kvorum_last_backup_timestamp_seconds) == 0
        for: 26h
        labels: {severity: warning}
        annotations:
          summary: "The cluster has never been backed up"
          description: >-
            Enable kvorum-backup-follow, the timer or the CronJob. For a cache, remove this rule.

      - alert: KvorumClientsNearLimit
        expr: kvorum_connected_clients / kvorum_max_clients > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of maxclients"
          description: >-
            Further clients will be rejected. Raise maxclients, or look for leaks in `CLIENT LIST`.

      - alert: KvorumSettingsDiffer
        expr: kvorum_differing_settings > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The settings of {{ $labels.instance }} differ from those of the other members"
          description: >-
            Its limits, eviction policy or `remove-lost-after` are outvoted. `kvorum status` names the
            setting. Give all members the same value.

      - alert: KvorumUnprovenExpiry
        expr: increase(kvorum_expired_keys_unproven_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} deletes expired or evictable keys that it cannot check with all members"
          description: >-
            Such a key is lost even if an unreachable member has extended or removed its TTL. Bring back or
            remove the members that `kvorum status` names.

      - alert: KvorumClockSkewed
        expr: kvorum_clock_skewed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is off"
          description: >-
            The node uses the time of the other clocks. If most clocks go wrong, keys expire early or
            late. Check its time synchronization.

      - alert: KvorumCertificateExpiring
        expr: kvorum_tls_certificate_expires_in_seconds < 14 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The TLS certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}
          description: "Replace the files; the node reloads them within a second."
