# When each alert fires, and when it does not. Run by scripts/check-deploy.sh (promtool test rules).
rule_files:
  - flaredb.rules.yml

evaluation_interval: 1m

tests:
  # FlareDBStoreDown: it stops answering after five minutes.
  - interval: 1m
    input_series:
      - series: 'up{instance="s1:50061",job="flaredb"}'
        values: '1x5 0x10'
      - series: 'up{job="other"}'
        values: '0x15'
    alert_rule_test:
      - eval_time: 5m
        alertname: FlareDBStoreDown
        exp_alerts: []
      - eval_time: 8m
        alertname: FlareDBStoreDown
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              severity: 'critical'
            exp_annotations:
              summary: 's1:50061 is down'
              description: 'Scrapes of s1:50061 have failed for a minute.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbstoredown
  # FlareDBStoreSilent: one store loses contact with store 3.
  - interval: 1m
    input_series:
      - series: 'flaredb_store_contact_age_seconds{instance="s1:50061",job="flaredb",store="3"}'
        values: '0 0 0 60 120 180'
      - series: 'flaredb_store_contact_age_seconds{instance="s1:50061",job="flaredb",store="2"}'
        values: '0x6'
    alert_rule_test:
      - eval_time: 2m
        alertname: FlareDBStoreSilent
        exp_alerts: []
      - eval_time: 5m
        alertname: FlareDBStoreSilent
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              store: '3'
              severity: 'warning'
            exp_annotations:
              summary: 's1:50061 cannot reach store 3'
              description: 's1:50061 last heard from store 3 3m 0s ago. That store or the network is down.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbstoresilent
  # FlareDBStoreRestarting: three starts in half an hour; one is no alert.
  - interval: 1m
    input_series:
      - series: 'flaredb_uptime_seconds{instance="s1:50061",job="flaredb"}'
        values: '100 200 10 100 10 100 10 100'
      - series: 'flaredb_uptime_seconds{instance="s2:50061",job="flaredb"}'
        values: '100 200 10 100 200 300 400 500'
    alert_rule_test:
      - eval_time: 3m
        alertname: FlareDBStoreRestarting
        exp_alerts: []
      - eval_time: 7m
        alertname: FlareDBStoreRestarting
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 's1:50061 keeps restarting'
              description: 's1:50061 restarted 3 times in 30 minutes.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbstorerestarting
  # FlareDBQuorumLost: region 2 is lost at every store, region 1 only at one. Another cluster is healthy.
  - interval: 1m
    input_series:
      - series: 'flaredb_quorum_available{instance="t1:50061",job="flaredb-staging",region="2"}'
        values: '1x8'
      - series: 'flaredb_quorum_available{instance="s1:50061",job="flaredb",region="2"}'
        values: '1 1 0x5'
      - series: 'flaredb_quorum_available{instance="s2:50061",job="flaredb",region="2"}'
        values: '1 1 0x5'
      - series: 'flaredb_quorum_available{instance="s1:50061",job="flaredb",region="1"}'
        values: '0x8'
      - series: 'flaredb_quorum_available{instance="s2:50061",job="flaredb",region="1"}'
        values: '1x8'
    alert_rule_test:
      - eval_time: 1m
        alertname: FlareDBQuorumLost
        exp_alerts: []
      - eval_time: 5m
        alertname: FlareDBQuorumLost
        exp_alerts:
          - exp_labels:
              region: '2'
              job: 'flaredb'
              severity: 'critical'
            exp_annotations:
              summary: 'Region 2 has no quorum'
              description: 'Region 2 has no leader with a quorum. Strong writes and linearizable reads are rejected.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbquorumlost
  # FlareDBStoreCutOff: this store alone has no quorum.
  - interval: 1m
    input_series:
      - series: 'flaredb_quorum_available{instance="s1:50061",job="flaredb",region="2"}'
        values: '1 1 0x5'
      - series: 'flaredb_quorum_available{instance="s2:50061",job="flaredb",region="2"}'
        values: '1x8'
      - series: 'flaredb_quorum_available{instance="s1:50061",job="flaredb",region="1"}'
        values: '0x8'
      - series: 'flaredb_quorum_available{instance="s2:50061",job="flaredb",region="1"}'
        values: '0x8'
    alert_rule_test:
      - eval_time: 1m
        alertname: FlareDBStoreCutOff
        exp_alerts: []
      - eval_time: 5m
        alertname: FlareDBStoreCutOff
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              region: '2'
              severity: 'warning'
            exp_annotations:
              summary: 's1:50061 is partitioned from region 2'
              description: 's1:50061 cannot reach the quorum of region 2. It rejects strong writes and is falling behind.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbstorecutoff
  # FlareDBWritesRefused: requests are refused from the fifth minute on.
  - interval: 1m
    input_series:
      - series: 'flaredb_quorum_rejections_total{instance="s1:50061",job="flaredb",namespace="bank"}'
        values: '0x5 60 120 180 240 300 360 420'
      - series: 'flaredb_quorum_rejections_total{instance="s1:50061",job="flaredb",namespace="cart"}'
        values: '0x12'
    alert_rule_test:
      - eval_time: 5m
        alertname: FlareDBWritesRefused
        exp_alerts: []
      - eval_time: 10m
        alertname: FlareDBWritesRefused
        exp_alerts:
          - exp_labels:
              namespace: 'bank'
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 'Requests to bank fail with NO_QUORUM'
              description: '1 requests per second to namespace bank fail with NO_QUORUM.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbwritesrefused
  # FlareDBSlowRequests: half of them take two seconds or longer.
  - interval: 1m
    input_series:
      - series: 'flaredb_request_seconds_bucket{instance="s1:50061",job="flaredb",method="Put",mode="strong",le="0.8"}'
        values: '0+30x30'
      - series: 'flaredb_request_seconds_bucket{instance="s1:50061",job="flaredb",method="Put",mode="strong",le="3.2"}'
        values: '0+60x30'
      - series: 'flaredb_request_seconds_bucket{instance="s1:50061",job="flaredb",method="Put",mode="strong",le="+Inf"}'
        values: '0+60x30'
      - series: 'flaredb_request_seconds_bucket{instance="s1:50061",job="flaredb",method="Get",mode="strong",le="0.8"}'
        values: '0+60x30'
      - series: 'flaredb_request_seconds_bucket{instance="s1:50061",job="flaredb",method="Get",mode="strong",le="+Inf"}'
        values: '0+60x30'
    alert_rule_test:
      - eval_time: 5m
        alertname: FlareDBSlowRequests
        exp_alerts: []
      - eval_time: 20m
        alertname: FlareDBSlowRequests
        exp_alerts:
          - exp_labels:
              method: 'Put'
              mode: 'strong'
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 'Put is slow in strong namespaces'
              description: 'The p99 latency of Put in strong namespaces is 3.152s.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbslowrequests
  # FlareDBInternalErrors: DATA_LOSS fires, NOT_FOUND does not.
  - interval: 1m
    input_series:
      - series: 'flaredb_requests_total{instance="s1:50061",job="flaredb",method="Get",namespace="bank",code="DATA_LOSS"}'
        values: '_ _ 6 12 18 24'
      - series: 'flaredb_requests_total{instance="s1:50061",job="flaredb",method="Get",namespace="bank",code="NOT_FOUND"}'
        values: '0+60x6'
    alert_rule_test:
      - eval_time: 1m
        alertname: FlareDBInternalErrors
        exp_alerts: []
      - eval_time: 5m
        alertname: FlareDBInternalErrors
        exp_alerts:
          - exp_labels:
              namespace: 'bank'
              method: 'Get'
              code: 'DATA_LOSS'
              job: 'flaredb'
              severity: 'critical'
            exp_annotations:
              summary: 'Get in bank fails with DATA_LOSS'
              description: 'Requests fail with DATA_LOSS, which indicates corruption (DATA_LOSS) or a bug.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbinternalerrors
  # FlareDBInternalErrors: a single burst, between two scrapes, so the series starts above zero.
  - interval: 1m
    input_series:
      - series: 'flaredb_requests_total{instance="s1:50061",job="flaredb",method="Put",namespace="bank",code="INTERNAL"}'
        values: '_x20 40x40'
      - series: 'up{instance="s1:50061",job="flaredb"}'
        values: '1x60'
      # After a gap in scrapes, old counts do not fire.
      - series: 'flaredb_requests_total{instance="s2:50061",job="flaredb",method="Get",namespace="cart",code="INTERNAL"}'
        values: '40x5 _x15 40x40'
      - series: 'up{instance="s2:50061",job="flaredb"}'
        values: '1x5 _x15 1x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: FlareDBInternalErrors
        exp_alerts: []
      - eval_time: 23m
        alertname: FlareDBInternalErrors
        exp_alerts:
          - exp_labels:
              namespace: 'bank'
              method: 'Put'
              code: 'INTERNAL'
              job: 'flaredb'
              severity: 'critical'
            exp_annotations:
              summary: 'Put in bank fails with INTERNAL'
              description: 'Requests fail with INTERNAL, which indicates corruption (DATA_LOSS) or a bug.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbinternalerrors
      - eval_time: 30m
        alertname: FlareDBInternalErrors
        exp_alerts: []
  # FlareDBOverloaded: one store refuses requests, another connections.
  - interval: 1m
    input_series:
      - series: 'flaredb_requests_total{instance="s1:50061",job="flaredb",method="Put",namespace="bank",code="RESOURCE_EXHAUSTED"}'
        values: '0+60x12'
      - series: 'flaredb_connections_refused_total{instance="s1:50061",job="flaredb"}'
        values: '0x12'
      - series: 'flaredb_connections_refused_total{instance="s2:50061",job="flaredb"}'
        values: '0+5x12'
    alert_rule_test:
      - eval_time: 2m
        alertname: FlareDBOverloaded
        exp_alerts: []
      - eval_time: 10m
        alertname: FlareDBOverloaded
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 's1:50061 is shedding load'
              description: 's1:50061 has reached a limit and rejects requests or connections.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredboverloaded
          - exp_labels:
              instance: 's2:50061'
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 's2:50061 is shedding load'
              description: 's2:50061 has reached a limit and rejects requests or connections.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredboverloaded
  # FlareDBLagOverObjective: fires only if max_lag is set and exceeded.
  - interval: 1m
    input_series:
      - series: 'flaredb_replication_lag_seconds{instance="s1:50061",job="flaredb",namespace="cart",store="3"}'
        values: '0 4 8 12 16'
      - series: 'flaredb_replication_lag_objective_seconds{instance="s1:50061",job="flaredb",namespace="cart"}'
        values: '5x5'
      - series: 'flaredb_replication_lag_seconds{instance="s1:50061",job="flaredb",namespace="logs",store="3"}'
        values: '0 4 8 12 16'
      - series: 'flaredb_replication_lag_objective_seconds{instance="s1:50061",job="flaredb",namespace="logs"}'
        values: '60x5'
      - series: 'flaredb_replication_lag_seconds{instance="s1:50061",job="flaredb",namespace="free",store="3"}'
        values: '0 400 800 1200 1600'
    alert_rule_test:
      - eval_time: 1m
        alertname: FlareDBLagOverObjective
        exp_alerts: []
      - eval_time: 4m
        alertname: FlareDBLagOverObjective
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              namespace: 'cart'
              store: '3'
              severity: 'warning'
            exp_annotations:
              summary: 'Store 3 exceeds max_lag in cart'
              description: 's1:50061 reports that store 3 is 16s behind in namespace cart.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredblagoverobjective
  # FlareDBFollowerBehind: a follower is far behind.
  - interval: 1m
    input_series:
      - series: 'flaredb_raft_follower_lag_entries{instance="s1:50061",job="flaredb",region="2",store="3"}'
        values: '0 20000x10'
    alert_rule_test:
      - eval_time: 4m
        alertname: FlareDBFollowerBehind
        exp_alerts: []
      - eval_time: 8m
        alertname: FlareDBFollowerBehind
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              region: '2'
              store: '3'
              severity: 'warning'
            exp_annotations:
              summary: 'Store 3 is far behind in region 2'
              description: 'Store 3 is 20k log entries behind in region 2.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbfollowerbehind
  # FlareDBApplyBehind: what is committed is not applied.
  - interval: 1m
    input_series:
      - series: 'flaredb_raft_commit_index{instance="s1:50061",job="flaredb",region="2"}'
        values: '0 50000x10'
      - series: 'flaredb_raft_applied_index{instance="s1:50061",job="flaredb",region="2"}'
        values: '0x11'
    alert_rule_test:
      - eval_time: 4m
        alertname: FlareDBApplyBehind
        exp_alerts: []
      - eval_time: 8m
        alertname: FlareDBApplyBehind
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              region: '2'
              severity: 'warning'
            exp_annotations:
              summary: 's1:50061 has an apply backlog'
              description: 's1:50061 has not applied 50k committed entries of region 2.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbapplybehind
  # FlareDBConflictsRising: a steady rate fires, a few after a partition do not.
  - interval: 1m
    input_series:
      - series: 'flaredb_conflicts_total{instance="s1:50061",job="flaredb",namespace="cart"}'
        values: '0+60x30'
      - series: 'flaredb_conflicts_total{instance="s1:50061",job="flaredb",namespace="logs"}'
        values: '0x3 20x27'
    alert_rule_test:
      - eval_time: 3m
        alertname: FlareDBConflictsRising
        exp_alerts: []
      - eval_time: 20m
        alertname: FlareDBConflictsRising
        exp_alerts:
          - exp_labels:
              namespace: 'cart'
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 'Conflicts are frequent in cart'
              description: '1 writes per second to namespace cart lose to concurrent writes.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbconflictsrising
  # FlareDBConflictsDropped: some are dropped.
  - interval: 1m
    input_series:
      - series: 'flaredb_conflicts_dropped_total{instance="s1:50061",job="flaredb",namespace="cart"}'
        values: '0 0 0 7x5'
      - series: 'flaredb_conflicts_dropped_total{instance="s1:50061",job="flaredb",namespace="logs"}'
        values: '9x8'
    alert_rule_test:
      - eval_time: 2m
        alertname: FlareDBConflictsDropped
        exp_alerts: []
      - eval_time: 5m
        alertname: FlareDBConflictsDropped
        exp_alerts:
          - exp_labels:
              namespace: 'cart'
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 'The conflict log of cart is overflowing'
              description: 'Conflicts in namespace cart were dropped and cannot be restored.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbconflictsdropped
  # FlareDBReplicasDiffer: a repair.
  - interval: 1m
    input_series:
      - series: 'flaredb_replica_repairs_total{instance="s1:50061",job="flaredb",namespace="cart"}'
        values: '0 0 0 1x5'
    alert_rule_test:
      - eval_time: 2m
        alertname: FlareDBReplicasDiffer
        exp_alerts: []
      - eval_time: 5m
        alertname: FlareDBReplicasDiffer
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              namespace: 'cart'
              severity: 'critical'
            exp_annotations:
              summary: 'Replicas of cart diverged'
              description: 's1:50061 found a replica of namespace cart with the same writes but different data. Repair is automatic. The cause is corruption or a bug.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbreplicasdiffer
  # FlareDBModeMismatch: a store disagrees; a brief mismatch does not fire.
  - interval: 1m
    input_series:
      - series: 'flaredb_namespace_mode_mismatch{instance="s1:50061",job="flaredb",namespace="cart"}'
        values: '0 0 1x6'
      - series: 'flaredb_namespace_mode_mismatch{instance="s2:50061",job="flaredb",namespace="cart"}'
        values: '0x8'
      - series: 'flaredb_namespace_mode_mismatch{instance="s1:50061",job="flaredb",namespace="logs"}'
        values: '0 1 0 1 0 1 0 0'
    alert_rule_test:
      - eval_time: 3m
        alertname: FlareDBModeMismatch
        exp_alerts: []
      - eval_time: 6m
        alertname: FlareDBModeMismatch
        exp_alerts:
          - exp_labels:
              namespace: 'cart'
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 'A store disagrees about the mode of cart'
              description: 'A store declares a different mode for namespace cart, or has not applied the current one.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbmodemismatch
  # FlareDBSwitchStuck: running for more than a minute.
  - interval: 1m
    input_series:
      - series: 'flaredb_mode_switch_under_way_seconds{instance="s1:50061",job="flaredb",namespace="cart",from="eventual",to="strong"}'
        values: '_ 10 70 130'
      - series: 'flaredb_mode_switch_under_way_seconds{instance="s2:50061",job="flaredb",namespace="cart",from="eventual",to="strong"}'
        values: '_ 5 65 125'
      # A partitioned store missed the end of the switch and is ignored.
      - series: 'flaredb_mode_switch_under_way_seconds{instance="s3:50061",job="flaredb",namespace="old",from="eventual",to="strong"}'
        values: '_ 500 560 620'
      - series: 'flaredb_quorum_available{instance="s1:50061",job="flaredb",region="1"}'
        values: '1x5'
      - series: 'flaredb_quorum_available{instance="s2:50061",job="flaredb",region="1"}'
        values: '1x5'
      - series: 'flaredb_quorum_available{instance="s3:50061",job="flaredb",region="1"}'
        values: '0x5'
    alert_rule_test:
      - eval_time: 1m
        alertname: FlareDBSwitchStuck
        exp_alerts: []
      - eval_time: 3m
        alertname: FlareDBSwitchStuck
        exp_alerts:
          - exp_labels:
              namespace: 'cart'
              from: 'eventual'
              to: 'strong'
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 'The switch of cart to strong is stuck'
              description: 'Namespace cart has been switching from eventual to strong, or rolling back, for 2m 10s.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbswitchstuck
  # FlareDBSwitchAborted: the first abort fires, completed switches do not.
  - interval: 1m
    input_series:
      - series: 'flaredb_mode_switches_total{instance="s1:50061",job="flaredb",namespace="cart",from="eventual",to="strong",outcome="aborted"}'
        values: '_x20 1x40'
      - series: 'flaredb_mode_switches_total{instance="s1:50061",job="flaredb",namespace="cart",from="eventual",to="strong",outcome="done"}'
        values: '_x20 1x40'
      - series: 'up{instance="s1:50061",job="flaredb"}'
        values: '1x80'
    alert_rule_test:
      - eval_time: 19m
        alertname: FlareDBSwitchAborted
        exp_alerts: []
      - eval_time: 23m
        alertname: FlareDBSwitchAborted
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              namespace: 'cart'
              from: 'eventual'
              to: 'strong'
              outcome: 'aborted'
              severity: 'warning'
            exp_annotations:
              summary: 'A switch of cart to strong was aborted'
              description: 'The switch of namespace cart from eventual to strong timed out or was cancelled.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbswitchaborted
      - eval_time: 50m
        alertname: FlareDBSwitchAborted
        exp_alerts: []
  # FlareDBClockOff: a clock is off.
  - interval: 1m
    input_series:
      - series: 'flaredb_clock_off{instance="s1:50061",job="flaredb"}'
        values: '0 0 1x4'
      - series: 'flaredb_clock_off{instance="s2:50061",job="flaredb"}'
        values: '0x6'
    alert_rule_test:
      - eval_time: 1m
        alertname: FlareDBClockOff
        exp_alerts: []
      - eval_time: 4m
        alertname: FlareDBClockOff
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              severity: 'critical'
            exp_annotations:
              summary: 'The clock of s1:50061 is skewed'
              description: 'The clock of s1:50061 disagrees with a majority. The store rejects eventual writes and gives up leadership.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbclockoff
  # FlareDBClockDrifting: 300 of 500 ms, either way.
  - interval: 1m
    input_series:
      - series: 'flaredb_clock_skew_ms{instance="s1:50061",job="flaredb"}'
        values: '0 -300x10'
      - series: 'flaredb_clock_max_skew_ms{instance="s1:50061",job="flaredb"}'
        values: '500x11'
      - series: 'flaredb_clock_skew_ms{instance="s2:50061",job="flaredb"}'
        values: '200x11'
      - series: 'flaredb_clock_max_skew_ms{instance="s2:50061",job="flaredb"}'
        values: '500x11'
    alert_rule_test:
      - eval_time: 4m
        alertname: FlareDBClockDrifting
        exp_alerts: []
      - eval_time: 8m
        alertname: FlareDBClockDrifting
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 'The clock of s1:50061 is drifting'
              description: 'The clock of s1:50061 is off by 300 ms, more than half of max_clock_skew.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbclockdrifting
  # FlareDBStreamHeld: the writes of store 3 wait here.
  - interval: 1m
    input_series:
      - series: 'flaredb_held_streams{instance="s1:50061",job="flaredb",namespace="cart",store="3"}'
        values: '_ _ 1x4'
    alert_rule_test:
      - eval_time: 1m
        alertname: FlareDBStreamHeld
        exp_alerts: []
      - eval_time: 4m
        alertname: FlareDBStreamHeld
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              namespace: 'cart'
              store: '3'
              severity: 'critical'
            exp_annotations:
              summary: 'Writes from store 3 to cart are held'
              description: 's1:50061 is holding writes from store 3 to namespace cart because their timestamps are in the future.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbstreamheld
  # FlareDBClockRejections: writes are refused.
  - interval: 1m
    input_series:
      - series: 'flaredb_clock_skew_rejections_total{instance="s1:50061",job="flaredb",namespace="cart"}'
        values: '0 0 6 12 18 24'
      - series: 'flaredb_clock_skew_rejections_total{instance="s1:50061",job="flaredb",namespace="logs"}'
        values: '3x6'
    alert_rule_test:
      - eval_time: 1m
        alertname: FlareDBClockRejections
        exp_alerts: []
      - eval_time: 5m
        alertname: FlareDBClockRejections
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              namespace: 'cart'
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 'Clock skew blocks writes to cart'
              description: 's1:50061 rejects or holds writes to namespace cart because of clock skew.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbclockrejections
  # FlareDBDiskFilling: 8 % is left.
  - interval: 1m
    input_series:
      - series: 'flaredb_storage_free_bytes{instance="s1:50061",job="flaredb"}'
        values: '200 80x20'
      - series: 'flaredb_storage_total_bytes{instance="s1:50061",job="flaredb"}'
        values: '1000x60'
      - series: 'flaredb_storage_free_bytes{instance="s2:50061",job="flaredb"}'
        values: '200x21'
      - series: 'flaredb_storage_total_bytes{instance="s2:50061",job="flaredb"}'
        values: '1000x60'
    alert_rule_test:
      - eval_time: 4m
        alertname: FlareDBDiskFilling
        exp_alerts: []
      - eval_time: 10m
        alertname: FlareDBDiskFilling
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 'The disk of s1:50061 is filling'
              description: 'Only 8% of the data file system of s1:50061 is free.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbdiskfilling
  # FlareDBDiskNearlyFull: 2 % is left.
  - interval: 1m
    input_series:
      - series: 'flaredb_storage_free_bytes{instance="s1:50061",job="flaredb"}'
        values: '200 20x20'
      - series: 'flaredb_storage_total_bytes{instance="s1:50061",job="flaredb"}'
        values: '1000x60'
      - series: 'flaredb_storage_free_bytes{instance="s2:50061",job="flaredb"}'
        values: '80x21'
      - series: 'flaredb_storage_total_bytes{instance="s2:50061",job="flaredb"}'
        values: '1000x60'
    alert_rule_test:
      - eval_time: 1m
        alertname: FlareDBDiskNearlyFull
        exp_alerts: []
      - eval_time: 5m
        alertname: FlareDBDiskNearlyFull
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              severity: 'critical'
            exp_annotations:
              summary: 'The disk of s1:50061 is nearly full'
              description: 'Only 2% of the data file system of s1:50061 is free. Puts are rejected below storage.reserve.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbdisknearlyfull
  # FlareDBDiskFull: less than the reserve is left.
  - interval: 1m
    input_series:
      - series: 'flaredb_storage_room_level{instance="s1:50061",job="flaredb"}'
        values: '0 0 0 1x10'
      - series: 'flaredb_storage_room_level{instance="s2:50061",job="flaredb"}'
        values: '0x14'
    alert_rule_test:
      - eval_time: 2m
        alertname: FlareDBDiskFull
        exp_alerts: []
      - eval_time: 5m
        alertname: FlareDBDiskFull
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              severity: 'critical'
            exp_annotations:
              summary: 'The disk of s1:50061 is full'
              description: 'Free space on s1:50061 is below storage.reserve (level 1). Puts can fail with NO_SPACE. At level 2 the store also falls behind.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbdiskfull
  # FlareDBDiskFullSoon: 350 of 1000 are left, and 20 less each hour; the other store's are as they were.
  - interval: 1m
    input_series:
      - series: 'flaredb_storage_free_bytes{instance="s1:50061",job="flaredb"}'
        values: '450-0.34x420'
      - series: 'flaredb_storage_total_bytes{instance="s1:50061",job="flaredb"}'
        values: '1000x420'
      - series: 'flaredb_storage_free_bytes{instance="s2:50061",job="flaredb"}'
        values: '300x420'
      - series: 'flaredb_storage_total_bytes{instance="s2:50061",job="flaredb"}'
        values: '1000x420'
    alert_rule_test:
      - eval_time: 1h
        alertname: FlareDBDiskFullSoon
        exp_alerts: []
      - eval_time: 6h
        alertname: FlareDBDiskFullSoon
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 'The disk of s1:50061 will be full within a day'
              description: 'At the rate of the last six hours, the data file system of s1:50061 will be full within a day.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbdiskfullsoon
  # FlareDBDiskSlow: a single pause does not count.
  - interval: 1m
    input_series:
      - series: 'flaredb_storage_disk_slow{instance="s1:50061",job="flaredb"}'
        values: '0 0 0 1x10'
    alert_rule_test:
      - eval_time: 3m
        alertname: FlareDBDiskSlow
        exp_alerts: []
      - eval_time: 5m
        alertname: FlareDBDiskSlow
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              severity: 'critical'
            exp_annotations:
              summary: 'The disk of s1:50061 is slow or hung'
              description: 'Reads or syncs on s1:50061 wait for over half a second. The store leaves its work to stores with faster disks.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbdiskslow
  # FlareDBDataDamaged: one read is enough, unless a scrub has cleared the mark.
  - interval: 1m
    input_series:
      - series: 'flaredb_storage_damaged_reads_total{instance="s1:50061",job="flaredb",region="3"}'
        values: '1x6'
      - series: 'flaredb_storage_corrupt{instance="s1:50061",job="flaredb",region="3"}'
        values: '0x6'
      - series: 'flaredb_storage_damaged_reads_total{instance="s1:50061",job="flaredb",region="2"}'
        values: '0 0 1x4'
      - series: 'flaredb_storage_damaged_reads_total{instance="s1:50061",job="flaredb",region="1"}'
        values: '0x6'
    alert_rule_test:
      - eval_time: 1m
        alertname: FlareDBDataDamaged
        exp_alerts: []
      - eval_time: 3m
        alertname: FlareDBDataDamaged
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              region: '2'
              severity: 'critical'
            exp_annotations:
              summary: 'Data on s1:50061 is corrupt'
              description: 'A read of region 2 on s1:50061 found corrupt data.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbdatadamaged
  # FlareDBWritesStalled: frequent stalls, or one that does not end. Rare ones do not count.
  - interval: 1m
    input_series:
      - series: 'flaredb_storage_write_stall_seconds_total{instance="s1:50061",job="flaredb"}'
        values: '0+20x12'
      - series: 'flaredb_storage_write_stalled{instance="s2:50061",job="flaredb"}'
        values: '1x12'
      - series: 'flaredb_storage_write_stall_seconds_total{instance="s3:50061",job="flaredb"}'
        values: '0+1x12'
    alert_rule_test:
      - eval_time: 4m
        alertname: FlareDBWritesStalled
        exp_alerts: []
      - eval_time: 10m
        alertname: FlareDBWritesStalled
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 'The storage engine of s1:50061 is stalling writes'
              description: 'Flushes or compactions on s1:50061 have not kept up with writes for five minutes.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbwritesstalled
          - exp_labels:
              instance: 's2:50061'
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 'The storage engine of s2:50061 is stalling writes'
              description: 'Flushes or compactions on s2:50061 have not kept up with writes for five minutes.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbwritesstalled
  # FlareDBStorageErrors: one error is enough, for an hour.
  - interval: 1m
    input_series:
      - series: 'flaredb_storage_background_errors_total{instance="s1:50061",job="flaredb"}'
        values: '0 0 1x4'
    alert_rule_test:
      - eval_time: 1m
        alertname: FlareDBStorageErrors
        exp_alerts: []
      - eval_time: 3m
        alertname: FlareDBStorageErrors
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              severity: 'critical'
            exp_annotations:
              summary: 'The storage engine of s1:50061 reports errors'
              description: 'A flush or compaction failed on s1:50061 within the last hour.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbstorageerrors
  # FlareDBFilesRunningOut: 850 of 1000.
  - interval: 1m
    input_series:
      - series: 'flaredb_process_open_files{instance="s1:50061",job="flaredb"}'
        values: '100 850x10'
      - series: 'flaredb_process_max_files{instance="s1:50061",job="flaredb"}'
        values: '1000x11'
      - series: 'flaredb_process_open_files{instance="s2:50061",job="flaredb"}'
        values: '700x11'
      - series: 'flaredb_process_max_files{instance="s2:50061",job="flaredb"}'
        values: '1000x11'
    alert_rule_test:
      - eval_time: 4m
        alertname: FlareDBFilesRunningOut
        exp_alerts: []
      - eval_time: 8m
        alertname: FlareDBFilesRunningOut
        exp_alerts:
          - exp_labels:
              instance: 's1:50061'
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 's1:50061 is running out of file descriptors'
              description: 's1:50061 has 850 open file descriptors, over 80% of its limit.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbfilesrunningout
  - interval: 5m
    input_series:
      - series: 'flaredb_last_backup_timestamp_seconds{instance="s1:50061",job="flaredb"}'
        values: '3600x400'
      - series: 'flaredb_last_backup_timestamp_seconds{instance="s2:50061",job="flaredb"}'
        values: '60x400'
      - series: 'flaredb_last_backup_timestamp_seconds{instance="s9:50061",job="never"}'
        values: '0x400'
    alert_rule_test:
      - eval_time: 26h30m
        alertname: FlareDBBackupOverdue
        exp_alerts: []
      - eval_time: 27h30m
        alertname: FlareDBBackupOverdue
        exp_alerts:
          - exp_labels:
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 'The last backup of flaredb is over 26 hours old'
              description: 'No backup of all namespaces of flaredb has completed for over 26 hours.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbbackupoverdue
  # FlareDBArchiveBehind: one follower has stopped, one is hourly, and one only seems behind to a store that is cut off.
  - interval: 1m
    input_series:
      - series: 'flaredb_archive_lag_seconds{archive="/stopped",instance="s1:50061",job="flaredb"}'
        values: '0+60x20'
      - series: 'flaredb_archive_interval_seconds{archive="/stopped",instance="s1:50061",job="flaredb"}'
        values: '1x20'
      - series: 'flaredb_archive_lag_seconds{archive="/hourly",instance="s1:50061",job="flaredb"}'
        values: '1800+60x20'
      - series: 'flaredb_archive_interval_seconds{archive="/hourly",instance="s1:50061",job="flaredb"}'
        values: '3600x20'
      - series: 'flaredb_archive_lag_seconds{archive="/current",instance="s1:50061",job="flaredb"}'
        values: '1x20'
      - series: 'flaredb_archive_lag_seconds{archive="/current",instance="s2:50061",job="flaredb"}'
        values: '0+60x20'
      - series: 'flaredb_archive_interval_seconds{archive="/current",instance="s1:50061",job="flaredb"}'
        values: '1x20'
    alert_rule_test:
      - eval_time: 5m
        alertname: FlareDBArchiveBehind
        exp_alerts: []
      - eval_time: 10m
        alertname: FlareDBArchiveBehind
        exp_alerts:
          - exp_labels:
              archive: '/stopped'
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 'The archive /stopped of flaredb is behind'
              description: 'The changes of the last 10m 0s cannot be restored from /stopped.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbarchivebehind
  - interval: 5m
    input_series:
      - series: 'flaredb_tls_expiry_timestamp_seconds{certificate="store",instance="s1:50061",job="flaredb"}'
        values: '1213200x30'
      - series: 'flaredb_tls_expiry_timestamp_seconds{certificate="ca",instance="s1:50061",job="flaredb"}'
        values: '99999999x30'
    alert_rule_test:
      - eval_time: 30m
        alertname: FlareDBCertificateExpiring
        exp_alerts: []
      - eval_time: 90m
        alertname: FlareDBCertificateExpiring
        exp_alerts:
          - exp_labels:
              certificate: 'store'
              instance: 's1:50061'
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 'The store certificate of s1:50061 expires within 14 days'
              description: 'Once the store certificate of s1:50061 has expired, no client or store can connect to it.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbcertificateexpiring
  # FlareDBBackupMissing: one cluster is never backed up and misses some scrapes. The other gets its first backup.
  - interval: 5m
    input_series:
      - series: 'flaredb_last_backup_timestamp_seconds{instance="s9:50061",job="never"}'
        values: '0x100 stale _x4 0x300'
      - series: 'flaredb_last_backup_timestamp_seconds{instance="s1:50061",job="flaredb"}'
        values: '0x200 60000x200'
      - series: 'flaredb_last_backup_timestamp_seconds{instance="s2:50061",job="flaredb"}'
        values: '0x400'
    alert_rule_test:
      - eval_time: 25h
        alertname: FlareDBBackupMissing
        exp_alerts: []
      - eval_time: 27h
        alertname: FlareDBBackupMissing
        exp_alerts:
          - exp_labels:
              job: 'never'
              severity: 'warning'
            exp_annotations:
              summary: 'never has never been backed up'
              description: 'No backup of all namespaces of never has ever completed.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbbackupmissing
  # FlareDBQuotaNearlyFull and FlareDBQuotaExceeded: cart fills both quotas, logs stays below, and free has none.
  - interval: 1m
    input_series:
      - series: 'flaredb_namespace_keys{instance="s1:50061",job="flaredb",namespace="cart"}'
        values: '1 10x10'
      - series: 'flaredb_namespace_quota_keys{instance="s1:50061",job="flaredb",namespace="cart"}'
        values: '10x11'
      - series: 'flaredb_namespace_bytes{instance="s1:50061",job="flaredb",namespace="cart"}'
        values: '1 900x10'
      - series: 'flaredb_namespace_quota_bytes{instance="s1:50061",job="flaredb",namespace="cart"}'
        values: '1000x11'
      - series: 'flaredb_namespace_keys{instance="s1:50061",job="flaredb",namespace="logs"}'
        values: '8x11'
      - series: 'flaredb_namespace_quota_keys{instance="s1:50061",job="flaredb",namespace="logs"}'
        values: '10x11'
      - series: 'flaredb_namespace_keys{instance="s1:50061",job="flaredb",namespace="cache"}'
        values: '95x11'
      - series: 'flaredb_namespace_quota_keys{instance="s1:50061",job="flaredb",namespace="cache"}'
        values: '100x11'
      - series: 'flaredb_namespace_evicts{instance="s1:50061",job="flaredb",namespace="cache"}'
        values: '1x11'
      - series: 'flaredb_namespace_keys{instance="s1:50061",job="flaredb",namespace="free"}'
        values: '99x11'
      - series: 'flaredb_quota_rejections_total{instance="s1:50061",job="flaredb",namespace="cart",quota="max_keys"}'
        values: '0 0+60x10'
      - series: 'flaredb_quota_rejections_total{instance="s1:50061",job="flaredb",namespace="logs",quota="max_keys"}'
        values: '0x11'
    alert_rule_test:
      - eval_time: 4m
        alertname: FlareDBQuotaNearlyFull
        exp_alerts: []
      - eval_time: 8m
        alertname: FlareDBQuotaNearlyFull
        exp_alerts:
          - exp_labels:
              job: 'flaredb'
              namespace: 'cart'
              quota: 'max_keys'
              severity: 'warning'
            exp_annotations:
              summary: 'cart is at or near its max_keys quota'
              description: 'Namespace cart uses 100% of max_keys. Writes that would exceed it are rejected.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbquotanearlyfull
          - exp_labels:
              job: 'flaredb'
              namespace: 'cart'
              quota: 'max_bytes'
              severity: 'warning'
            exp_annotations:
              summary: 'cart is at or near its max_bytes quota'
              description: 'Namespace cart uses 90% of max_bytes. Writes that would exceed it are rejected.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbquotanearlyfull
      - eval_time: 1m
        alertname: FlareDBQuotaExceeded
        exp_alerts: []
      - eval_time: 8m
        alertname: FlareDBQuotaExceeded
        exp_alerts:
          - exp_labels:
              job: 'flaredb'
              namespace: 'cart'
              quota: 'max_keys'
              severity: 'warning'
            exp_annotations:
              summary: 'Requests to cart fail with QUOTA_EXCEEDED'
              description: '1 requests per second to namespace cart are rejected by max_keys.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbquotaexceeded
  # FlareDBTokenExpiring: app lives for 8 hours, and yearly expires in 14 days and 7 hours.
  - interval: 5m
    input_series:
      - series: 'flaredb_token_expiry_timestamp_seconds{instance="s1:50061",job="flaredb",token="app"}'
        values: '28800x150'
      - series: 'flaredb_token_ttl_seconds{instance="s1:50061",job="flaredb",token="app"}'
        values: '28800x150'
      - series: 'flaredb_token_expiry_timestamp_seconds{instance="s1:50061",job="flaredb",token="yearly"}'
        values: '1234800x150'
      - series: 'flaredb_token_ttl_seconds{instance="s1:50061",job="flaredb",token="yearly"}'
        values: '31536000x150'
    alert_rule_test:
      - eval_time: 5h30m
        alertname: FlareDBTokenExpiring
        exp_alerts: []
      - eval_time: 6h30m
        alertname: FlareDBTokenExpiring
        exp_alerts:
          - exp_labels:
              job: 'flaredb'
              token: 'app'
              severity: 'warning'
            exp_annotations:
              summary: 'Token app is about to expire, or has just expired'
              description: 'Once token app of flaredb has expired, all requests with it are rejected.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbtokenexpiring
      - eval_time: 9h
        alertname: FlareDBTokenExpiring
        exp_alerts:
          - exp_labels:
              job: 'flaredb'
              token: 'app'
              severity: 'warning'
            exp_annotations:
              summary: 'Token app is about to expire, or has just expired'
              description: 'Once token app of flaredb has expired, all requests with it are rejected.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbtokenexpiring
          - exp_labels:
              job: 'flaredb'
              token: 'yearly'
              severity: 'warning'
            exp_annotations:
              summary: 'Token yearly is about to expire, or has just expired'
              description: 'Once token yearly of flaredb has expired, all requests with it are rejected.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbtokenexpiring
      - eval_time: 11h
        alertname: FlareDBTokenExpiring
        exp_alerts:
          - exp_labels:
              job: 'flaredb'
              token: 'yearly'
              severity: 'warning'
            exp_annotations:
              summary: 'Token yearly is about to expire, or has just expired'
              description: 'Once token yearly of flaredb has expired, all requests with it are rejected.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbtokenexpiring
  # Scraped in the Kubernetes namespace prod without honor_labels: only cart has problems, and the alerts name it.
  - interval: 1m
    input_series:
      - series: 'flaredb_replication_lag_seconds{exported_namespace="cart",instance="s1:50061",job="flaredb",namespace="prod",store="3"}'
        values: '16x10'
      - series: 'flaredb_replication_lag_objective_seconds{exported_namespace="cart",instance="s1:50061",job="flaredb",namespace="prod"}'
        values: '5x10'
      - series: 'flaredb_replication_lag_seconds{exported_namespace="logs",instance="s1:50061",job="flaredb",namespace="prod",store="3"}'
        values: '16x10'
      - series: 'flaredb_replication_lag_objective_seconds{exported_namespace="logs",instance="s1:50061",job="flaredb",namespace="prod"}'
        values: '60x10'
      - series: 'flaredb_namespace_mode_mismatch{exported_namespace="cart",instance="s1:50061",job="flaredb",namespace="prod"}'
        values: '1x10'
      - series: 'flaredb_namespace_mode_mismatch{exported_namespace="logs",instance="s1:50061",job="flaredb",namespace="prod"}'
        values: '0x10'
      - series: 'flaredb_namespace_keys{exported_namespace="cart",instance="s1:50061",job="flaredb",namespace="prod"}'
        values: '10x10'
      - series: 'flaredb_namespace_quota_keys{exported_namespace="cart",instance="s1:50061",job="flaredb",namespace="prod"}'
        values: '10x10'
      - series: 'flaredb_namespace_keys{exported_namespace="logs",instance="s1:50061",job="flaredb",namespace="prod"}'
        values: '10x10'
      - series: 'flaredb_namespace_quota_keys{exported_namespace="logs",instance="s1:50061",job="flaredb",namespace="prod"}'
        values: '100x10'
    alert_rule_test:
      - eval_time: 8m
        alertname: FlareDBLagOverObjective
        exp_alerts:
          - exp_labels:
              exported_namespace: 'cart'
              instance: 's1:50061'
              job: 'flaredb'
              namespace: 'prod'
              store: '3'
              severity: 'warning'
            exp_annotations:
              summary: 'Store 3 exceeds max_lag in cart'
              description: 's1:50061 reports that store 3 is 16s behind in namespace cart.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredblagoverobjective
      - eval_time: 8m
        alertname: FlareDBModeMismatch
        exp_alerts:
          - exp_labels:
              exported_namespace: 'cart'
              job: 'flaredb'
              namespace: 'prod'
              severity: 'warning'
            exp_annotations:
              summary: 'A store disagrees about the mode of cart'
              description: 'A store declares a different mode for namespace cart, or has not applied the current one.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbmodemismatch
      - eval_time: 8m
        alertname: FlareDBQuotaNearlyFull
        exp_alerts:
          - exp_labels:
              exported_namespace: 'cart'
              job: 'flaredb'
              namespace: 'prod'
              quota: 'max_keys'
              severity: 'warning'
            exp_annotations:
              summary: 'cart is at or near its max_keys quota'
              description: 'Namespace cart uses 100% of max_keys. Writes that would exceed it are rejected.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbquotanearlyfull
  # FlareDBRegionsUnreachable: one store is cut off, and later all replicas of two regions are down.
  - interval: 1m
    input_series:
      - series: 'flaredb_placement_unreachable_regions{instance="s1:50061",job="flaredb"}'
        values: '40x10'
      - series: 'flaredb_placement_unreachable_regions{instance="s2:50061",job="flaredb"}'
        values: '0x4 2x5'
    alert_rule_test:
      - eval_time: 4m
        alertname: FlareDBRegionsUnreachable
        exp_alerts: []
      - eval_time: 8m
        alertname: FlareDBRegionsUnreachable
        exp_alerts:
          - exp_labels:
              job: 'flaredb'
              severity: 'critical'
            exp_annotations:
              summary: 'Some regions have no reachable replica'
              description: 'No store reaches a replica of 2 regions. Their namespaces are unavailable.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbregionsunreachable
  # FlareDBUnderReplicated: a repair that takes long.
  - interval: 1m
    input_series:
      - series: 'flaredb_placement_under_replicated_regions{instance="s1:50061",job="flaredb"}'
        values: '2x40'
      - series: 'flaredb_placement_under_replicated_regions{instance="s2:50061",job="flaredb"}'
        values: '3x40'
    alert_rule_test:
      - eval_time: 25m
        alertname: FlareDBUnderReplicated
        exp_alerts: []
      - eval_time: 35m
        alertname: FlareDBUnderReplicated
        exp_alerts:
          - exp_labels:
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 'Some regions are under-replicated'
              description: '5 regions have too few voters that respond.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbunderreplicated
  # FlareDBMovesPaused: a pause that was forgotten.
  - interval: 1m
    input_series:
      - series: 'flaredb_placement_paused{instance="s1:50061",job="flaredb"}'
        values: '1x400'
    alert_rule_test:
      - eval_time: 5h
        alertname: FlareDBMovesPaused
        exp_alerts: []
      - eval_time: 6h10m
        alertname: FlareDBMovesPaused
        exp_alerts:
          - exp_labels:
              job: 'flaredb'
              severity: 'warning'
            exp_annotations:
              summary: 'Automatic moves are paused'
              description: 'Moves have been paused for six hours. The replicas of a dead store are not replaced.'
              runbook_url: file:///usr/share/doc/flaredb/docs/operate/alerts.md#flaredbmovespaused
