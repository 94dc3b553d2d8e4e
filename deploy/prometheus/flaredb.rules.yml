# Alert rules for FlareDB, checked by scripts/check-deploy.sh.
# Runbook links point at the manual installed by the Debian package. Change the prefix if you host docs/ elsewhere.
#
# If the target has its own `namespace` label, as in Kubernetes, and the job lacks `honor_labels: true`, Prometheus renames
# ours to `exported_namespace`. The rules work either way: they group by both labels, and name the exported one if it exists.
groups:
  - name: flaredb-availability
    rules:
      - alert: FlareDBStoreDown
        expr: 'up{job=~"flaredb.*"} == 0'
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} is down'
          description: 'Scrapes of {{ $labels.instance }} have failed for a minute.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbstoredown
      - alert: FlareDBStoreSilent
        expr: 'flaredb_store_contact_age_seconds > 15'
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} cannot reach store {{ $labels.store }}'
          description: '{{ $labels.instance }} last heard from store {{ $labels.store }} {{ $value | humanizeDuration }} ago. That store or the network is down.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbstoresilent
      - alert: FlareDBStoreRestarting
        expr: 'resets(flaredb_uptime_seconds[30m]) > 2'
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} keeps restarting'
          description: '{{ $labels.instance }} restarted {{ $value }} times in 30 minutes.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbstorerestarting
      - alert: FlareDBQuorumLost
        expr: 'max by (job, region) (flaredb_quorum_available) == 0'
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: 'Region {{ $labels.region }} has no quorum'
          description: 'Region {{ $labels.region }} has no leader with a quorum. Strong writes and linearizable reads are rejected.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbquorumlost
      - alert: FlareDBStoreCutOff
        expr: |-
          flaredb_quorum_available == 0
          and on (job, region) max by (job, region) (flaredb_quorum_available) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is partitioned from region {{ $labels.region }}'
          description: '{{ $labels.instance }} cannot reach the quorum of region {{ $labels.region }}. It rejects strong writes and is falling behind.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbstorecutoff
      - alert: FlareDBWritesRefused
        expr: 'sum by (job, namespace, exported_namespace) (rate(flaredb_quorum_rejections_total[5m])) > 0'
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: 'Requests to {{ or $labels.exported_namespace $labels.namespace }} fail with NO_QUORUM'
          description: '{{ $value | humanize }} requests per second to namespace {{ or $labels.exported_namespace $labels.namespace }} fail with NO_QUORUM.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbwritesrefused
      - alert: FlareDBSlowRequests
        expr: 'histogram_quantile(0.99, sum by (job, le, method, mode) (rate(flaredb_request_seconds_bucket[10m]))) > 1'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.method }} is slow in {{ $labels.mode }} namespaces'
          description: 'The p99 latency of {{ $labels.method }} in {{ $labels.mode }} namespaces is {{ $value | humanizeDuration }}.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbslowrequests
      - alert: FlareDBInternalErrors
        expr: |-
          sum by (job, namespace, exported_namespace, method, code) (
            rate(flaredb_requests_total{code=~"INTERNAL|UNKNOWN|DATA_LOSS"}[5m]) > 0
            or (flaredb_requests_total{code=~"INTERNAL|UNKNOWN|DATA_LOSS"} unless flaredb_requests_total{code=~"INTERNAL|UNKNOWN|DATA_LOSS"} offset 5m)
              and on (job, instance) up offset 5m == 1
          )
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.method }} in {{ or $labels.exported_namespace $labels.namespace }} fails with {{ $labels.code }}'
          description: 'Requests fail with {{ $labels.code }}, which indicates corruption (DATA_LOSS) or a bug.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbinternalerrors
      - alert: FlareDBOverloaded
        expr: |-
          sum by (job, instance) (rate(flaredb_requests_total{code="RESOURCE_EXHAUSTED"}[5m])) > 0
          or sum by (job, instance) (rate(flaredb_connections_refused_total[5m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is shedding load'
          description: '{{ $labels.instance }} has reached a limit and rejects requests or connections.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredboverloaded
      - alert: FlareDBQuotaNearlyFull
        expr: |-
          max by (job, namespace, exported_namespace, quota) (
            label_replace(flaredb_namespace_keys / flaredb_namespace_quota_keys, "quota", "max_keys", "", "")
            or label_replace(flaredb_namespace_bytes / flaredb_namespace_quota_bytes, "quota", "max_bytes", "", "")
          ) >= 0.9
          unless on (job, namespace, exported_namespace) flaredb_namespace_evicts
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ or $labels.exported_namespace $labels.namespace }} is at or near its {{ $labels.quota }} quota'
          description: 'Namespace {{ or $labels.exported_namespace $labels.namespace }} uses {{ $value | humanizePercentage }} of {{ $labels.quota }}. Writes that would exceed it are rejected.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbquotanearlyfull
      - alert: FlareDBQuotaExceeded
        expr: 'sum by (job, namespace, exported_namespace, quota) (rate(flaredb_quota_rejections_total[5m])) > 0'
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: 'Requests to {{ or $labels.exported_namespace $labels.namespace }} fail with QUOTA_EXCEEDED'
          description: '{{ $value | humanize }} requests per second to namespace {{ or $labels.exported_namespace $labels.namespace }} are rejected by {{ $labels.quota }}.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbquotaexceeded
  - name: flaredb-placement
    rules:
      - alert: FlareDBRegionsUnreachable
        expr: 'min by (job) (flaredb_placement_unreachable_regions) > 0'
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: 'Some regions have no reachable replica'
          description: 'No store reaches a replica of {{ $value }} regions. Their namespaces are unavailable.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbregionsunreachable
      - alert: FlareDBUnderReplicated
        expr: 'sum by (job) (flaredb_placement_under_replicated_regions) > 0'
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: 'Some regions are under-replicated'
          description: '{{ $value }} regions have too few voters that respond.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbunderreplicated
      - alert: FlareDBMovesPaused
        expr: 'max by (job) (flaredb_placement_paused) == 1'
        for: 6h
        labels:
          severity: warning
        annotations:
          summary: 'Automatic moves are paused'
          description: 'Moves have been paused for six hours. The replicas of a dead store are not replaced.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbmovespaused
  - name: flaredb-replication
    rules:
      - alert: FlareDBLagOverObjective
        expr: |-
          flaredb_replication_lag_seconds
            > ignoring (store) group_left ()
          flaredb_replication_lag_objective_seconds
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'Store {{ $labels.store }} exceeds max_lag in {{ or $labels.exported_namespace $labels.namespace }}'
          description: '{{ $labels.instance }} reports that store {{ $labels.store }} is {{ $value | humanizeDuration }} behind in namespace {{ or $labels.exported_namespace $labels.namespace }}.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredblagoverobjective
      - alert: FlareDBFollowerBehind
        expr: 'flaredb_raft_follower_lag_entries > 10000'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'Store {{ $labels.store }} is far behind in region {{ $labels.region }}'
          description: 'Store {{ $labels.store }} is {{ $value | humanize }} log entries behind in region {{ $labels.region }}.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbfollowerbehind
      - alert: FlareDBApplyBehind
        expr: 'flaredb_raft_commit_index - flaredb_raft_applied_index > 10000'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has an apply backlog'
          description: '{{ $labels.instance }} has not applied {{ $value | humanize }} committed entries of region {{ $labels.region }}.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbapplybehind
      - alert: FlareDBConflictsRising
        expr: 'max by (job, namespace, exported_namespace) (rate(flaredb_conflicts_total[10m])) > 0.1'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'Conflicts are frequent in {{ or $labels.exported_namespace $labels.namespace }}'
          description: '{{ $value | humanize }} writes per second to namespace {{ or $labels.exported_namespace $labels.namespace }} lose to concurrent writes.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbconflictsrising
      - alert: FlareDBConflictsDropped
        expr: 'max by (job, namespace, exported_namespace) (increase(flaredb_conflicts_dropped_total[15m])) > 0'
        labels:
          severity: warning
        annotations:
          summary: 'The conflict log of {{ or $labels.exported_namespace $labels.namespace }} is overflowing'
          description: 'Conflicts in namespace {{ or $labels.exported_namespace $labels.namespace }} were dropped and cannot be restored.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbconflictsdropped
      - alert: FlareDBReplicasDiffer
        expr: 'increase(flaredb_replica_repairs_total[15m]) > 0'
        labels:
          severity: critical
        annotations:
          summary: 'Replicas of {{ or $labels.exported_namespace $labels.namespace }} diverged'
          description: '{{ $labels.instance }} found a replica of namespace {{ or $labels.exported_namespace $labels.namespace }} with the same writes but different data. Repair is automatic. The cause is corruption or a bug.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbreplicasdiffer
  - name: flaredb-modes
    rules:
      - alert: FlareDBModeMismatch
        expr: 'max by (job, namespace, exported_namespace) (flaredb_namespace_mode_mismatch) == 1'
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: 'A store disagrees about the mode of {{ or $labels.exported_namespace $labels.namespace }}'
          description: 'A store declares a different mode for namespace {{ or $labels.exported_namespace $labels.namespace }}, or has not applied the current one.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbmodemismatch
      - alert: FlareDBSwitchStuck
        expr: |-
          max by (job, namespace, exported_namespace, from, to) (
            flaredb_mode_switch_under_way_seconds
            unless on (job, instance) (
              flaredb_quorum_available{region="1"} == 0
              and on (job) max by (job) (flaredb_quorum_available{region="1"}) == 1
            )
          ) > 60
        labels:
          severity: warning
        annotations:
          summary: 'The switch of {{ or $labels.exported_namespace $labels.namespace }} to {{ $labels.to }} is stuck'
          description: 'Namespace {{ or $labels.exported_namespace $labels.namespace }} has been switching from {{ $labels.from }} to {{ $labels.to }}, or rolling back, for {{ $value | humanizeDuration }}.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbswitchstuck
      - alert: FlareDBSwitchAborted
        expr: |-
          increase(flaredb_mode_switches_total{outcome="aborted"}[15m]) > 0
          or (flaredb_mode_switches_total{outcome="aborted"} unless flaredb_mode_switches_total{outcome="aborted"} offset 15m)
            and on (job, instance) up offset 15m == 1
        labels:
          severity: warning
        annotations:
          summary: 'A switch of {{ or $labels.exported_namespace $labels.namespace }} to {{ $labels.to }} was aborted'
          description: 'The switch of namespace {{ or $labels.exported_namespace $labels.namespace }} from {{ $labels.from }} to {{ $labels.to }} timed out or was cancelled.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbswitchaborted
  - name: flaredb-machine
    rules:
      - alert: FlareDBClockOff
        expr: 'flaredb_clock_off == 1'
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: 'The clock of {{ $labels.instance }} is skewed'
          description: 'The clock of {{ $labels.instance }} disagrees with a majority. The store rejects eventual writes and gives up leadership.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbclockoff
      - alert: FlareDBClockDrifting
        expr: 'abs(flaredb_clock_skew_ms) > 0.5 * flaredb_clock_max_skew_ms'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'The clock of {{ $labels.instance }} is drifting'
          description: 'The clock of {{ $labels.instance }} is off by {{ $value }} ms, more than half of max_clock_skew.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbclockdrifting
      - alert: FlareDBStreamHeld
        expr: 'flaredb_held_streams > 0'
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: 'Writes from store {{ $labels.store }} to {{ or $labels.exported_namespace $labels.namespace }} are held'
          description: '{{ $labels.instance }} is holding writes from store {{ $labels.store }} to namespace {{ or $labels.exported_namespace $labels.namespace }} because their timestamps are in the future.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbstreamheld
      - alert: FlareDBClockRejections
        expr: 'sum by (job, namespace, exported_namespace, instance) (rate(flaredb_clock_skew_rejections_total[5m])) > 0'
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'Clock skew blocks writes to {{ or $labels.exported_namespace $labels.namespace }}'
          description: '{{ $labels.instance }} rejects or holds writes to namespace {{ or $labels.exported_namespace $labels.namespace }} because of clock skew.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbclockrejections
      - alert: FlareDBDiskFilling
        expr: 'flaredb_storage_free_bytes / flaredb_storage_total_bytes < 0.10'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'The disk of {{ $labels.instance }} is filling'
          description: 'Only {{ $value | humanizePercentage }} of the data file system of {{ $labels.instance }} is free.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbdiskfilling
      - alert: FlareDBDiskNearlyFull
        expr: 'flaredb_storage_free_bytes / flaredb_storage_total_bytes < 0.03'
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: 'The disk of {{ $labels.instance }} is nearly full'
          description: 'Only {{ $value | humanizePercentage }} of the data file system of {{ $labels.instance }} is free. Puts are rejected below storage.reserve.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbdisknearlyfull
      - alert: FlareDBDiskFull
        expr: 'flaredb_storage_room_level > 0'
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: 'The disk of {{ $labels.instance }} is full'
          description: 'Free space on {{ $labels.instance }} is below storage.reserve (level {{ $value }}). Puts can fail with NO_SPACE. At level 2 the store also falls behind.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbdiskfull
      - alert: FlareDBDiskFullSoon
        expr: |-
          predict_linear(flaredb_storage_free_bytes[6h], 24 * 3600) < 0
          and flaredb_storage_free_bytes / flaredb_storage_total_bytes < 0.40
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: 'The disk of {{ $labels.instance }} will be full within a day'
          description: 'At the rate of the last six hours, the data file system of {{ $labels.instance }} will be full within a day.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbdiskfullsoon
      - alert: FlareDBDiskSlow
        expr: 'flaredb_storage_disk_slow > 0'
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: 'The disk of {{ $labels.instance }} is slow or hung'
          description: 'Reads or syncs on {{ $labels.instance }} wait for over half a second. The store leaves its work to stores with faster disks.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbdiskslow
      - alert: FlareDBDataDamaged
        expr: 'flaredb_storage_damaged_reads_total > 0 unless flaredb_storage_corrupt == 0'
        labels:
          severity: critical
        annotations:
          summary: 'Data on {{ $labels.instance }} is corrupt'
          description: 'A read of region {{ $labels.region }} on {{ $labels.instance }} found corrupt data.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbdatadamaged
      - alert: FlareDBStorageErrors
        expr: 'increase(flaredb_storage_background_errors_total[1h]) > 0'
        labels:
          severity: critical
        annotations:
          summary: 'The storage engine of {{ $labels.instance }} reports errors'
          description: 'A flush or compaction failed on {{ $labels.instance }} within the last hour.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbstorageerrors
      - alert: FlareDBWritesStalled
        expr: 'rate(flaredb_storage_write_stall_seconds_total[5m]) > 0.1 or flaredb_storage_write_stalled == 1'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'The storage engine of {{ $labels.instance }} is stalling writes'
          description: 'Flushes or compactions on {{ $labels.instance }} have not kept up with writes for five minutes.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbwritesstalled
      - alert: FlareDBFilesRunningOut
        expr: 'flaredb_process_open_files > 0.8 * flaredb_process_max_files'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is running out of file descriptors'
          description: '{{ $labels.instance }} has {{ $value }} open file descriptors, over 80% of its limit.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbfilesrunningout
      - alert: FlareDBBackupOverdue
        expr: 'time() - (max by (job) (flaredb_last_backup_timestamp_seconds) > 0) > 26 * 3600'
        labels:
          severity: warning
        annotations:
          summary: 'The last backup of {{ $labels.job }} is over 26 hours old'
          description: 'No backup of all namespaces of {{ $labels.job }} has completed for over 26 hours.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbbackupoverdue
      # The range keeps a gap in the scrapes from restarting the 26 hours.
      - alert: FlareDBBackupMissing
        expr: 'max by (job) (max_over_time(flaredb_last_backup_timestamp_seconds[1h])) == 0'
        for: 26h
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.job }} has never been backed up'
          description: 'No backup of all namespaces of {{ $labels.job }} has ever completed.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbbackupmissing
      # A store that is cut off has an old record, so the lowest lag counts.
      - alert: FlareDBArchiveBehind
        expr: 'min by (job, archive) (flaredb_archive_lag_seconds) > 60 + 3 * max by (job, archive) (flaredb_archive_interval_seconds)'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'The archive {{ $labels.archive }} of {{ $labels.job }} is behind'
          description: 'The changes of the last {{ $value | humanizeDuration }} cannot be restored from {{ $labels.archive }}.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbarchivebehind
      - alert: FlareDBCertificateExpiring
        expr: 'flaredb_tls_expiry_timestamp_seconds - time() < 14 * 86400'
        labels:
          severity: warning
        annotations:
          summary: 'The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within 14 days'
          description: 'Once the {{ $labels.certificate }} certificate of {{ $labels.instance }} has expired, no client or store can connect to it.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbcertificateexpiring
      - alert: FlareDBTokenExpiring
        expr: |-
          abs(max by (job, token) (flaredb_token_expiry_timestamp_seconds) - time())
            < clamp(max by (job, token) (flaredb_token_ttl_seconds) / 4, 3600, 14 * 86400)
        labels:
          severity: warning
        annotations:
          summary: 'Token {{ $labels.token }} is about to expire, or has just expired'
          description: 'Once token {{ $labels.token }} of {{ $labels.job }} has expired, all requests with it are rejected.'
          runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbtokenexpiring
