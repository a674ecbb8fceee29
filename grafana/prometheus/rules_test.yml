# Unit tests for the recording and alerting rules. Run `promtool test rules rules_test.yml`.
rule_files: [rules.yml, alerts.yml]
evaluation_interval: 15s

tests:
  - name: recording rules
    interval: 15s
    input_series:
      - series: 'holdfast_router_requests_total{job="holdfast",instance="r",op="put",code="201"}'
        values: '0+90x40'
      - series: 'holdfast_router_requests_total{job="holdfast",instance="r",op="put",code="503"}'
        values: '0+10x40'
      - series: 'holdfast_store_capacity_bytes{job="holdfast",instance="s",kind="total"}'
        values: '1000x40'
      - series: 'holdfast_store_capacity_bytes{job="holdfast",instance="s",kind="available"}'
        values: '250x40'
      - series: 'holdfast_placement_stores{job="holdfast",instance="a",state="up"}'
        values: 'NaN NaN NaN NaN NaN'
      - series: 'holdfast_placement_stores{job="holdfast",instance="b",state="up"}'
        values: '3x40'
    promql_expr_test:
      - expr: job:holdfast_router_errors:ratio_rate5m
        eval_time: 6m
        exp_samples:
          - labels: 'job:holdfast_router_errors:ratio_rate5m{job="holdfast"}'
            value: 0.1
      - expr: instance:holdfast_store_available:ratio
        eval_time: 1m
        exp_samples:
          - labels: 'instance:holdfast_store_available:ratio{job="holdfast",instance="s"}'
            value: 0.25
      - expr: job_state:holdfast_placement_stores:max
        eval_time: 1m
        exp_samples:
          - labels: 'job_state:holdfast_placement_stores:max{job="holdfast",state="up"}'
            value: 3

  - name: HoldfastClusterCritical fires and clears
    interval: 1m
    input_series:
      - series: >-
          holdfast_placement_health{job="holdfast"}
        values: '2x20 1x5'
    alert_rule_test:
      - alertname: HoldfastClusterCritical
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: holdfast}
            exp_annotations:
              summary: "The health of holdfast is critical"
              description: >-
                Some data is unavailable or inconsistent. Run holdfast status for the reasons.
              runbook_url: http://localhost:8400/operations/runbook.html#holdfastclustercritical
      - {alertname: HoldfastClusterCritical, eval_time: 23m}

  - name: HoldfastClusterDegraded fires for a problem that a dead store does not explain
    interval: 1m
    input_series:
      - series: 'holdfast_placement_health_check_failing{job="holdfast",check="restore_unfinished"}'
        values: '1x20 0x5'
      - series: 'holdfast_placement_health_check_failing{job="holdfast",check="store_not_up"}'
        values: '1x25'
      - series: 'holdfast_placement_store_state{job="holdfast",store="a",state="down"}'
        values: '1x25'
    promql_expr_test:
      - expr: count by (alertname, name) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="HoldfastClusterDegraded"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 23m, exp_samples: []}

  - name: HoldfastPlacementMemberDown fires and clears
    interval: 1m
    input_series:
      - series: >-
          holdfast_placement_health_check_failing{job="holdfast",check="placement_member_not_up"}
        values: '1x20 0x5'
    alert_rule_test:
      - alertname: HoldfastPlacementMemberDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: holdfast}
            exp_annotations:
              summary: "A placement member of holdfast is not up"
              description: >-
                It is unreachable, lagging or not a voter. Another failure may cost the quorum.
              runbook_url: http://localhost:8400/operations/runbook.html#holdfastplacementmemberdown
      - {alertname: HoldfastPlacementMemberDown, eval_time: 23m}

  - name: HoldfastRouterDown fires and clears
    interval: 1m
    input_series:
      - series: >-
          holdfast_placement_health_check_failing{job="holdfast",check="router_not_up"}
        values: '1x20 0x5'
    alert_rule_test:
      - alertname: HoldfastRouterDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: holdfast}
            exp_annotations:
              summary: "A router of holdfast is not serving normally"
              description: >-
                The router sends no heartbeats, is not ready or cannot reach a store.
              runbook_url: http://localhost:8400/operations/runbook.html#holdfastrouterdown
      - {alertname: HoldfastRouterDown, eval_time: 23m}

  - name: HoldfastLinkBroken fires and clears
    interval: 1m
    input_series:
      - series: >-
          holdfast_placement_health_check_failing{job="holdfast",check="link_broken"}
        values: '1x20 0x5'
    alert_rule_test:
      - alertname: HoldfastLinkBroken
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: holdfast}
            exp_annotations:
              summary: "A network link in holdfast is broken"
              description: >-
                Its traffic is relayed through another process. `holdfast status` names the link.
              runbook_url: http://localhost:8400/operations/runbook.html#holdfastlinkbroken
      - {alertname: HoldfastLinkBroken, eval_time: 23m}

  - name: HoldfastReplicasLagging fires and clears
    interval: 1m
    input_series:
      - series: >-
          holdfast_placement_health_check_failing{job="holdfast",check="replicas_lagging"}
        values: '1x20 0x5'
    alert_rule_test:
      - alertname: HoldfastReplicasLagging
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: holdfast}
            exp_annotations:
              summary: "Replicas of holdfast are not keeping up"
              description: >-
                Their stores are up, but they are missing, unreachable or behind their leaders.
              runbook_url: http://localhost:8400/operations/runbook.html#holdfastreplicaslagging
      - {alertname: HoldfastReplicasLagging, eval_time: 23m}

  - name: HoldfastZoneMajority fires alone, for ranges and for the placement driver
    interval: 1m
    input_series:
      - series: 'holdfast_placement_health_check_failing{job="holdfast",check="zone_majority"}'
        values: '1x20 0x30'
      - series: >-
          holdfast_placement_health_check_failing{job="holdfast",check="placement_zone_majority"}
        values: '0x25 1x25'
    alert_rule_test:
      - {alertname: HoldfastZoneMajority, eval_time: 4m}
      - alertname: HoldfastZoneMajority
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: holdfast}
            exp_annotations:
              summary: "holdfast would not survive the loss of a zone"
              description: >-
                A range, the sequencer or the placement driver has half or more of its voters in one
                zone. Run holdfast status for the zone, and do not stop it.
              runbook_url: http://localhost:8400/operations/runbook.html#holdfastzonemajority
      - {alertname: HoldfastZoneMajority, eval_time: 23m}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="HoldfastZoneMajority"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 45m
        exp_samples:
          - {labels: '{alertname="HoldfastZoneMajority"}', value: 1}

  - name: HoldfastRepairDisabled fires and clears
    interval: 1m
    input_series:
      - series: >-
          holdfast_placement_health_check_failing{job="holdfast",check="repair_disabled"}
        values: '1x20 0x5'
    alert_rule_test:
      - alertname: HoldfastRepairDisabled
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: holdfast}
            exp_annotations:
              summary: "Replica repair is off in holdfast"
              description: >-
                Lost replicas are not replaced while schedulers.repair is off.
              runbook_url: http://localhost:8400/operations/runbook.html#holdfastrepairdisabled
      - {alertname: HoldfastRepairDisabled, eval_time: 23m}

  - name: corruption alert clears once the lost store is removed or replaced
    interval: 1m
    input_series:
      - series: 'holdfast_placement_store_state{job="holdfast",store="kv1",state="lost"}'
        values: '1x2 stale'
    promql_expr_test:
      - expr: count by (alertname, name) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="HoldfastStoreCorrupt",name="kv1"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: []}

  - name: a dead server that led the placement driver fires one alert, which names it
    interval: 1m
    input_series:
      - series: 'up{job="holdfast",instance="a"}'
        values: '1x2 0x89 1x9'
      - series: 'holdfast_build_info{job="holdfast",instance="a",role="server",name="kv1"}'
        values: '1x2 stale _x89 1x9'
      - series: 'holdfast_build_info{job="holdfast",instance="b",role="server",name="kv2"}'
        values: '1x102'
      - series: 'holdfast_placement_leader{job="holdfast",instance="a"}'
        values: '1x2 stale'
      - series: 'holdfast_placement_leader{job="holdfast",instance="b"}'
        values: '0x2 1x99'
      - series: 'holdfast_placement_health{job="holdfast"}'
        values: '_x3 1x89 0x9'
      - series: 'holdfast_placement_heartbeat_age_seconds{job="holdfast",store="kv1"}'
        values: '_x3 5+60x89 0x9'
      - series: 'holdfast_placement_store_state{job="holdfast",store="kv1",state="down"}'
        values: '_x4 1x88 stale'
      - series: 'holdfast_placement_stores{job="holdfast",state="up"}'
        values: '_x3 2x89 3x9'
      - series: 'holdfast_placement_stores{job="holdfast",state="down"}'
        values: '_x3 1x89 0x9'
      - series: 'holdfast_placement_replication_factor{job="holdfast"}'
        values: '3x102'
      - series: 'holdfast_placement_ranges{job="holdfast",health="down_replica"}'
        values: '_x3 1x89 0x9'
      - series: 'holdfast_placement_operators_pending{job="holdfast"}'
        values: '0x102'
      - series: 'holdfast_placement_health_check_failing{job="holdfast",check="server_not_up"}'
        values: '_x3 1x89 0x9'
    promql_expr_test:
      - expr: count by (alertname, name) (last_over_time(ALERTS{alertstate="firing"}[100m]))
        eval_time: 100m
        exp_samples:
          - {labels: '{alertname="HoldfastProcessDown",name="kv1"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 96m, exp_samples: []}
    alert_rule_test:
      - alertname: HoldfastProcessDown
        eval_time: 90m
        exp_alerts:
          - exp_labels: {severity: warning, job: holdfast, name: kv1}
            exp_annotations:
              summary: "kv1 of holdfast is down"
              description: >-
                Prometheus cannot scrape it, or it sends no heartbeats. Another failure may cost a
                quorum.
              runbook_url: http://localhost:8400/operations/runbook.html#holdfastprocessdown

  - name: a server that is cut off from the others fires one alert
    interval: 15s
    input_series:
      - series: 'holdfast_build_info{job="holdfast",instance="a",role="server",name="kv1"}'
        values: '1x9'
      - series: 'holdfast_router_ready{job="holdfast",instance="a"}'
        values: '0x9'
      - series: 'holdfast_router_ready{job="holdfast",instance="b"}'
        values: '1x9'
      - series: 'holdfast_placement_leader{job="holdfast",instance="b"}'
        values: '1x9'
      - series: 'holdfast_placement_heartbeat_age_seconds{job="holdfast",store="kv1"}'
        values: '0+15x9'
    promql_expr_test:
      - expr: count by (alertname, name) (last_over_time(ALERTS{alertstate="firing"}[3m]))
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="HoldfastProcessDown",name="kv1"}', value: 1}

  - name: dead separate processes next to a server fire one alert each
    interval: 1m
    input_series:
      - series: 'holdfast_build_info{job="holdfast",instance="a",role="server",name="kv1"}'
        values: '1x20'
      - series: 'holdfast_placement_leader{job="holdfast",instance="a"}'
        values: '1x20'
      - series: 'up{job="holdfast",instance="p"}'
        values: '1 0x19'
      - series: 'holdfast_build_info{job="holdfast",instance="p",role="placement",name="pd-1"}'
        values: '1 stale'
      - series: 'up{job="holdfast",instance="r"}'
        values: '1 0x19'
      - series: 'holdfast_build_info{job="holdfast",instance="r",role="router",name="router"}'
        values: '1 stale'
      - series: 'up{job="holdfast",instance="s"}'
        values: '1 0x19'
      - series: 'holdfast_build_info{job="holdfast",instance="s",role="store",name="store-1"}'
        values: '1 stale'
      - series: 'up{job="holdfast",instance="never-scraped"}'
        values: '0x20'
      - series: 'holdfast_placement_heartbeat_age_seconds{job="holdfast",store="store-1"}'
        values: '0+60x20'
      - series: 'holdfast_placement_health_check_failing{job="holdfast",check="router_not_up"}'
        values: '0 1x19'
      - series: >-
          holdfast_placement_health_check_failing{job="holdfast",check="placement_member_not_up"}
        values: '0 1x19'
    promql_expr_test:
      - expr: count by (alertname, name) (last_over_time(ALERTS{alertstate="firing"}[20m]))
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="HoldfastProcessDown",name="pd-1"}', value: 1}
          - {labels: '{alertname="HoldfastProcessDown",name="r"}', value: 1}
          - {labels: '{alertname="HoldfastProcessDown",name="store-1"}', value: 1}
          - {labels: '{alertname="HoldfastProcessDown",name="never-scraped"}', value: 1}

  - name: a single server pages only when it is down
    interval: 1m
    input_series:
      - series: 'up{job="holdfast",instance="a"}'
        values: '1x30 0x5'
      - series: 'holdfast_build_info{job="holdfast",instance="a",role="server",name="kv1"}'
        values: '1x30 stale'
      - series: 'holdfast_placement_leader{job="holdfast"}'
        values: '1x30 stale'
      - series: 'holdfast_placement_health{job="holdfast"}'
        values: '1x30 stale'
      - series: 'holdfast_placement_stores{job="holdfast",state="up"}'
        values: '1x30 stale'
      - series: 'holdfast_placement_replication_factor{job="holdfast"}'
        values: '3x30 stale'
      - series: 'holdfast_placement_ranges{job="holdfast",health="under"}'
        values: '1x30 stale'
      - series: 'holdfast_placement_operators_pending{job="holdfast"}'
        values: '0x30 stale'
      - series: 'holdfast_placement_health_check_failing{job="holdfast",check="no_redundancy"}'
        values: '1x30 stale'
    promql_expr_test:
      - expr: count by (alertname, name) (last_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="HoldfastNoRedundancy"}', value: 1}
      - expr: count by (alertname, name) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="HoldfastProcessDown",name="kv1"}', value: 1}
          - {labels: '{alertname="HoldfastNoRouter"}', value: 1}
          - {labels: '{alertname="HoldfastNoPlacementLeader"}', value: 1}

  - name: repair alert fires only if no operator starts after the replacement delay
    interval: 15s
    input_series:
      - series: 'holdfast_placement_ranges{job="holdfast",instance="p",health="down_replica"}'
        values: '0x2 4x80'
      - series: 'holdfast_placement_operators_pending{job="holdfast",instance="p",type="move_replica"}'
        values: '0x40 2x42'
      - series: 'holdfast_placement_ranges{job="holdfast-2",instance="p",health="down_replica"}'
        values: '0x2 4x80'
      - series: 'holdfast_placement_operators_pending{job="holdfast-2",instance="p",type="move_replica"}'
        values: '0x83'
    alert_rule_test:
      - {alertname: HoldfastReplicaRepairStalled, eval_time: 10m}
      - alertname: HoldfastReplicaRepairStalled
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: critical, job: holdfast-2}
            exp_annotations:
              summary: "Under-replicated ranges of holdfast-2 are not being repaired"
              description: >-
                4 range(s) are missing a replica and no operator is running. Most likely no store is
                eligible for a new replica.
              runbook_url:
                http://localhost:8400/operations/runbook.html#holdfastreplicarepairstalled

  - name: placement and router alerts keep firing until the targets return or are removed
    interval: 1m
    input_series:
      # Up for 5 minutes, down for 3 hours, then up again.
      - series: 'up{job="holdfast",instance="p"}'
        values: '1x5 0x180 1x20'
      - series: 'up{job="holdfast",instance="r"}'
        values: '1x5 0x180 1x20'
      - series: 'holdfast_build_info{job="holdfast",instance="p",role="placement"}'
        values: '1x5 stale _x179 1x20'
      - series: 'holdfast_build_info{job="holdfast",instance="r",role="router"}'
        values: '1x5 stale _x179 1x20'
      - series: 'holdfast_placement_leader{job="holdfast",instance="p"}'
        values: '1x5 stale _x179 1x20'
      # After 10 minutes of downtime, every target except the store is removed from Prometheus.
      - series: 'up{job="holdfast-2",instance="p"}'
        values: '1x5 0x10 stale'
      - series: 'up{job="holdfast-2",instance="r"}'
        values: '1x5 0x10 stale'
      - series: 'up{job="holdfast-2",instance="s"}'
        values: '1x205'
      - series: 'holdfast_build_info{job="holdfast-2",instance="p",role="placement"}'
        values: '1x5 stale'
      - series: 'holdfast_build_info{job="holdfast-2",instance="r",role="router"}'
        values: '1x5 stale'
      - series: 'holdfast_build_info{job="holdfast-2",instance="s",role="store"}'
        values: '1x205'
      - series: 'holdfast_placement_leader{job="holdfast-2",instance="p"}'
        values: '1x5 stale'
    alert_rule_test:
      - {alertname: HoldfastNoPlacementLeader, eval_time: 5m}
      - {alertname: HoldfastNoRouter, eval_time: 5m}
      - alertname: HoldfastNoPlacementLeader
        eval_time: 3h
        exp_alerts:
          - exp_labels: {severity: critical, job: holdfast}
            exp_annotations:
              summary: "The placement driver of holdfast has no leader"
              description: >-
                Ranges are not split, moved or repaired, and no store or router can join. With
                authentication on, routers stop serving after limits.access_stale_ms (15 minutes).
              runbook_url: http://localhost:8400/operations/runbook.html#holdfastnoplacementleader
      - alertname: HoldfastNoRouter
        eval_time: 3h
        exp_alerts:
          - exp_labels: {severity: critical, job: holdfast}
            exp_annotations:
              summary: "No router of holdfast is reachable"
              description: >-
                Prometheus has failed to scrape any router for 1 minute. Clients probably cannot
                connect either.
              runbook_url: http://localhost:8400/operations/runbook.html#holdfastnorouter
    promql_expr_test:
      - expr: count by (job, alertname) (ALERTS{alertstate="firing",severity="critical"})
        eval_time: 10m
        exp_samples:
          - {labels: '{job="holdfast",alertname="HoldfastNoPlacementLeader"}', value: 1}
          - {labels: '{job="holdfast",alertname="HoldfastNoRouter"}', value: 1}
          - {labels: '{job="holdfast-2",alertname="HoldfastNoPlacementLeader"}', value: 1}
          - {labels: '{job="holdfast-2",alertname="HoldfastNoRouter"}', value: 1}
      - {expr: 'ALERTS', eval_time: 195m, exp_samples: []}

  - name: sequencer alert ignores an election and clears after an outage
    interval: 15s
    input_series:
      - series: >-
          holdfast_placement_health_check_failing{job="holdfast",check="sequencer_unavailable"}
        values: '0 1 0 0 1x8 0x8'
    alert_rule_test:
      - {alertname: HoldfastSequencerUnavailable, eval_time: 45s}
      - alertname: HoldfastSequencerUnavailable
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: holdfast}
            exp_annotations:
              summary: "The sequencer of holdfast is unavailable"
              description: >-
                It has no leader or no quorum. All writes, snapshot reads and new watches fail.
              runbook_url:
                http://localhost:8400/operations/runbook.html#holdfastsequencerunavailable
      - {alertname: HoldfastSequencerUnavailable, eval_time: 4m}

  - name: outage alerts fire without a placement leader, but not for one isolated router
    interval: 1m
    input_series:
      - series: 'holdfast_build_info{job="holdfast",instance="a",role="router",name="kv1"}'
        values: '1x120'
      - series: 'holdfast_placement_ranges{job="holdfast",instance="p",health="no_leader"}'
        values: 'NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN'
      - series: 'holdfast_router_ready{job="holdfast",instance="a"}'
        values: '0x9'
      - series: 'holdfast_router_probe_failing{job="holdfast",instance="a",target="sequencer"}'
        values: '1x9'
      - series: 'holdfast_router_unreachable_ranges{job="holdfast",instance="a"}'
        values: '3x9'
      - series: 'holdfast_router_ready{job="holdfast",instance="b"}'
        values: '1x4 0x4'
      - series: 'holdfast_router_probe_failing{job="holdfast",instance="b",target="sequencer"}'
        values: '0x4 1x4'
      - series: 'holdfast_router_unreachable_ranges{job="holdfast",instance="b"}'
        values: '0x4 3x4'
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="HoldfastRouterDown"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing",severity="critical"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="HoldfastClusterUnavailable"}', value: 1}
          - {labels: '{alertname="HoldfastRangesWithoutLeader"}', value: 1}
          - {labels: '{alertname="HoldfastSequencerUnavailable"}', value: 1}

  - name: latency alert covers transactions, leases and locks, but not scans
    interval: 1m
    input_series:
      - series: 'job_op:holdfast_router_request_duration_seconds:p99_5m{job="holdfast",op="txn"}'
        values: '2x15'
      - series: 'job_op:holdfast_router_request_duration_seconds:p99_5m{job="holdfast",op="lease"}'
        values: '2x15'
      - series: 'job_op:holdfast_router_request_duration_seconds:p99_5m{job="holdfast",op="lock"}'
        values: '2x15'
      - series: 'job_op:holdfast_router_request_duration_seconds:p99_5m{job="holdfast",op="scan"}'
        values: '2x15'
    promql_expr_test:
      - expr: count by (op) (ALERTS{alertstate="firing",alertname="HoldfastRequestsSlow"})
        eval_time: 12m
        exp_samples:
          - {labels: '{op="txn"}', value: 1}
          - {labels: '{op="lease"}', value: 1}
          - {labels: '{op="lock"}', value: 1}

  - name: state loss alert clears when the placement data directory is restored
    interval: 15s
    input_series:
      - series: 'holdfast_store_unknown_to_placement_total{job="holdfast",instance="s"}'
        values: '0x4 15+15x7 120x20'
    alert_rule_test:
      - {alertname: HoldfastPlacementStateLost, eval_time: 1m}
      - alertname: HoldfastPlacementStateLost
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: holdfast}
            exp_annotations:
              summary: "The placement driver of holdfast has lost its state"
              description: >-
                It does not recognize running stores. Ranges are not split, moved or repaired, and
                no store or router can join. With
                authentication on, routers stop serving after limits.access_stale_ms (15 minutes).
              runbook_url: http://localhost:8400/operations/runbook.html#holdfastplacementstatelost
      - {alertname: HoldfastPlacementStateLost, eval_time: 6m}

  - name: client cancellations warn but do not page
    interval: 15s
    input_series:
      - series: 'holdfast_router_requests_total{job="holdfast",instance="r",op="get",code="200"}'
        values: '0+80x80'
      - series: 'holdfast_router_requests_total{job="holdfast",instance="r",op="get",code="499"}'
        values: '0+20x80'
    alert_rule_test:
      - {alertname: HoldfastHighErrorRate, eval_time: 15m}
      - alertname: HoldfastClientCancellations
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: holdfast}
            exp_annotations:
              summary: "20% of requests to holdfast are cancelled by clients"
              description: >-
                For 5 minutes, clients have been disconnecting or cancelling requests before
                receiving a response.
              runbook_url: http://localhost:8400/operations/runbook.html#holdfastclientcancellations

  - name: every sustained problem fires its alert
    interval: 15s
    input_series:
      - series: 'holdfast_build_info{job="holdfast",instance="s",role="store",name="kv1"}'
        values: '1x120'
      - series: 'holdfast_build_info{job="holdfast",instance="p",role="placement"}'
        values: '1x120'
      - series: 'holdfast_placement_leader{job="holdfast",instance="p"}'
        values: '0x120'
      - series: 'holdfast_placement_ranges{job="holdfast",instance="p",health="no_leader"}'
        values: '1x120'
      - series: 'holdfast_placement_ranges{job="holdfast",instance="p",health="under"}'
        values: '2x120'
      - series: 'holdfast_placement_operators_pending{job="holdfast",instance="p",type="add_replica"}'
        values: '0x120'
      - series: 'holdfast_router_requests_total{job="holdfast",instance="r",op="put",code="201"}'
        values: '0+90x120'
      - series: 'holdfast_router_requests_total{job="holdfast",instance="r",op="put",code="504"}'
        values: '0+10x120'
      - series: 'holdfast_router_requests_total{job="holdfast",instance="r",op="put",code="499"}'
        values: '0+20x120'
      - series: 'holdfast_router_request_duration_seconds_bucket{job="holdfast",instance="r",op="put",outcome="ok",le="1"}'
        values: '0x120'
      - series: 'holdfast_router_request_duration_seconds_bucket{job="holdfast",instance="r",op="put",outcome="ok",le="+Inf"}'
        values: '0+9x120'
      - series: 'holdfast_router_request_duration_seconds_bucket{job="holdfast",instance="r",op="put",outcome="ok",le="3.2"}'
        values: '0+9x120'
      - series: 'holdfast_wal_fsync_seconds_bucket{job="holdfast",instance="s",le="0.256"}'
        values: '0x120'
      - series: 'holdfast_wal_fsync_seconds_bucket{job="holdfast",instance="s",le="0.512"}'
        values: '0+9x120'
      - series: 'holdfast_wal_fsync_seconds_bucket{job="holdfast",instance="s",le="+Inf"}'
        values: '0+9x120'
      - series: 'holdfast_raft_log_append_seconds_bucket{job="holdfast",instance="s",le="0.256"}'
        values: '0x120'
      - series: 'holdfast_raft_log_append_seconds_bucket{job="holdfast",instance="s",le="0.512"}'
        values: '0+9x120'
      - series: 'holdfast_raft_log_append_seconds_bucket{job="holdfast",instance="s",le="+Inf"}'
        values: '0+9x120'
      - series: 'holdfast_raft_apply_seconds_bucket{job="holdfast",instance="s",le="0.256"}'
        values: '0x120'
      - series: 'holdfast_raft_apply_seconds_bucket{job="holdfast",instance="s",le="0.512"}'
        values: '0+9x120'
      - series: 'holdfast_raft_apply_seconds_bucket{job="holdfast",instance="s",le="+Inf"}'
        values: '0+9x120'
      - series: 'holdfast_engine_write_stalls_total{job="holdfast",instance="s",cause="ssts"}'
        values: '0+1x120'
      - series: 'holdfast_raft_elections_total{job="holdfast",instance="s",result="timed_out"}'
        values: '0+9x120'
      - series: 'holdfast_store_capacity_bytes{job="holdfast",instance="s",kind="total"}'
        values: '100000x120'
      - series: 'holdfast_store_capacity_bytes{job="holdfast",instance="s",kind="available"}'
        values: '9000-50x120'
      - series: 'process_open_fds{job="holdfast",instance="s"}'
        values: '900x120'
      - series: 'process_max_fds{job="holdfast",instance="s"}'
        values: '1000x120'
      # Five seconds ahead of the sample timestamps.
      - series: 'holdfast_wall_clock_seconds{job="holdfast",instance="s"}'
        values: '5+15x120'
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="HoldfastAppendSlow"}', value: 1}
          - {labels: '{alertname="HoldfastApplySlow"}', value: 1}
          - {labels: '{alertname="HoldfastClientCancellations"}', value: 1}
          - {labels: '{alertname="HoldfastClockSkew"}', value: 1}
          - {labels: '{alertname="HoldfastFileDescriptorsLow"}', value: 1}
          - {labels: '{alertname="HoldfastDiskFilling"}', value: 1}
          - {labels: '{alertname="HoldfastDiskFullSoon"}', value: 1}
          - {labels: '{alertname="HoldfastDiskNearlyFull"}', value: 1}
          - {labels: '{alertname="HoldfastFsyncSlow"}', value: 1}
          - {labels: '{alertname="HoldfastFrequentElections"}', value: 1}
          - {labels: '{alertname="HoldfastNoPlacementLeader"}', value: 1}
          - {labels: '{alertname="HoldfastReplicaRepairStalled"}', value: 1}
          - {labels: '{alertname="HoldfastRangesUnderReplicated"}', value: 1}
          - {labels: '{alertname="HoldfastRangesWithoutLeader"}', value: 1}
          - {labels: '{alertname="HoldfastHighErrorRate"}', value: 1}
          - {labels: '{alertname="HoldfastRequestsSlow"}', value: 1}
          - {labels: '{alertname="HoldfastWriteStalls"}', value: 1}

  - name: divergence alert fires immediately and clears when the replicas are removed
    interval: 15s
    input_series:
      - series: 'holdfast_store_divergent_ranges{job="holdfast",instance="a"}'
        values: '0x4 1x10 0x20'
      - series: 'holdfast_store_divergent_ranges{job="holdfast",instance="b"}'
        values: '0x4 2x10 0x20'
      - series: 'holdfast_store_divergent_ranges{job="holdfast",instance="c"}'
        values: '0x40'
    alert_rule_test:
      - {alertname: HoldfastReplicasDiverged, eval_time: 1m}
      - alertname: HoldfastReplicasDiverged
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: holdfast}
            exp_annotations:
              summary: "Replicas of a range in holdfast have diverged"
              description: >-
                Up to 2 range(s) per store have replicas with different data. Read results depend on
                which replica is the leader.
              runbook_url: http://localhost:8400/operations/runbook.html#holdfastreplicasdiverged
      - {alertname: HoldfastReplicasDiverged, eval_time: 8m}

  - name: mixed versions alert only after an hour
    interval: 1m
    input_series:
      - series: 'holdfast_build_info{job="holdfast",instance="a",version="1",commit="x",role="store"}'
        values: '1x100'
      - series: 'holdfast_build_info{job="holdfast",instance="b",version="2",commit="y",role="store"}'
        values: '1x100'
    alert_rule_test:
      - {alertname: HoldfastVersionsMixed, eval_time: 30m}
      - alertname: HoldfastVersionsMixed
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: info, job: holdfast}
            exp_annotations:
              summary: "2 different builds are running in holdfast"
              description: >-
                Builds have been mixed for 1 hour, so a rolling restart may be stuck.
              runbook_url: http://localhost:8400/operations/runbook.html#holdfastversionsmixed

  # Evaluating 7 days is slow, so check the time at which the wait began.
  - name: the wait for an upgrade survives a leader change, and ends when it is finalized
    interval: 1m
    input_series:
      - series: 'holdfast_upgrade_unfinished{job="holdfast",instance="a"}'
        values: '0 1 NaN NaN NaN NaN'
      - series: 'holdfast_upgrade_unfinished{job="holdfast",instance="b"}'
        values: 'NaN NaN NaN NaN 1 0x16'
    alert_rule_test:
      - {alertname: HoldfastUpgradeUnfinished, eval_time: 5m}
    promql_expr_test:
      - expr: max(ALERTS_FOR_STATE{alertname="HoldfastUpgradeUnfinished"})
        eval_time: 5m
        exp_samples: [{labels: '{}', value: 60}]
      - {expr: 'ALERTS{alertname="HoldfastUpgradeUnfinished"}', eval_time: 21m, exp_samples: []}

  - name: healthy cluster has no alerts
    interval: 15s
    input_series:
      - series: 'up{job="holdfast",instance="s"}'
        values: '1x120'
      - series: 'holdfast_build_info{job="holdfast",instance="a",role="placement"}'
        values: '1x120'
      - series: 'holdfast_build_info{job="holdfast",instance="r",role="router"}'
        values: '1x120'
      - series: 'holdfast_placement_leader{job="holdfast",instance="a"}'
        values: '1x120'
      - series: 'holdfast_placement_leader{job="holdfast",instance="b"}'
        values: '0x120'
      - series: 'holdfast_placement_heartbeat_age_seconds{job="holdfast",instance="a",store="1"}'
        values: '1x120'
      - series: 'holdfast_placement_ranges{job="holdfast",instance="a",health="ok"}'
        values: '9x120'
      - series: 'holdfast_placement_ranges{job="holdfast",instance="a",health="under"}'
        values: '0x120'
      - series: 'holdfast_placement_operators_pending{job="holdfast",instance="a",type="split"}'
        values: '0x120'
      - series: 'holdfast_store_divergent_ranges{job="holdfast",instance="s"}'
        values: '0x120'
      - series: 'holdfast_wall_clock_seconds{job="holdfast",instance="s"}'
        values: '0.1+15x120'
      - series: 'holdfast_store_capacity_bytes{job="holdfast",instance="s",kind="total"}'
        values: '100000x120'
      - series: 'holdfast_store_capacity_bytes{job="holdfast",instance="s",kind="available"}'
        values: '60000-1x120'
      - series: 'holdfast_raft_elections_total{job="holdfast",instance="s",result="won"}'
        values: '0 0 0 9x117'
      - series: 'holdfast_router_requests_total{job="holdfast",instance="r",op="get",code="200"}'
        values: '0+95x120'
      - series: 'holdfast_router_requests_total{job="holdfast",instance="r",op="get",code="499"}'
        values: '0+5x120'
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 29m, exp_samples: []}

  - name: certificate alert clears after rotation
    interval: 15s
    input_series:
      - series: 'holdfast_build_info{job="holdfast",instance="s",role="store",name="kv1"}'
        values: '1x120'
      - series: 'holdfast_tls_certificate_not_after_seconds{job="holdfast",instance="s"}'
        values: '864000x8 8640000x12'
    alert_rule_test:
      - alertname: HoldfastCertificateExpiring
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: warning, job: holdfast, instance: s, name: kv1}
            exp_annotations:
              summary: "The TLS certificate of kv1 expires within 14 days"
              description: "Other processes will reject the certificate once it expires."
              runbook_url: http://localhost:8400/operations/runbook.html#holdfastcertificateexpiring
      - {alertname: HoldfastCertificateExpiring, eval_time: 4m}

  - name: HoldfastTlsFileNotApplied fires and clears
    interval: 1m
    input_series:
      - series: 'holdfast_placement_health_check_failing{job="holdfast",check="tls_reload_failed"}'
        values: '1x20 0x10'
    alert_rule_test:
      - alertname: HoldfastTlsFileNotApplied
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: holdfast, check: tls_reload_failed}
            exp_annotations:
              summary: "A certificate or revocation list of holdfast is not in force"
              description: "`holdfast status` names the process and the reason."
              runbook_url: http://localhost:8400/operations/runbook.html#holdfasttlsfilenotapplied
      - {alertname: HoldfastClusterDegraded, eval_time: 18m}
      - {alertname: HoldfastTlsFileNotApplied, eval_time: 23m}

  # Evaluating 26 hours is slow, so check the time at which the wait began.
  - name: the wait for a first backup survives a leader change
    interval: 1m
    input_series:
      - series: 'holdfast_placement_backup_age_seconds{job="new",instance="a"}'
        values: '0 0 NaN NaN NaN NaN'
      - series: 'holdfast_placement_backup_age_seconds{job="new",instance="b"}'
        values: 'NaN NaN NaN 0 0 60'
    alert_rule_test:
      - {alertname: HoldfastNoBackup, eval_time: 4m}
    promql_expr_test:
      - expr: max(ALERTS_FOR_STATE{alertname="HoldfastNoBackup"})
        eval_time: 4m
        exp_samples: [{labels: '{}', value: 0}]
      - {expr: 'ALERTS{alertname="HoldfastNoBackup"}', eval_time: 6m, exp_samples: []}

  - name: the quota alert fires at 80%, names the rule, and clears
    interval: 1m
    input_series:
      - series: 'holdfast_placement_quota_bytes{job="j",rule="a",kind="used"}'
        values: '79x5 80x5 10x5'
      - series: 'holdfast_placement_quota_bytes{job="j",rule="a",kind="max"}'
        values: '100x17'
      - series: 'holdfast_placement_quota_bytes{job="j",rule="frozen",kind="used"}'
        values: '5x17'
      - series: 'holdfast_placement_quota_bytes{job="j",rule="frozen",kind="max"}'
        values: '0x17'
    alert_rule_test:
      - {alertname: HoldfastQuotaNearlyFull, eval_time: 5m}
      - alertname: HoldfastQuotaNearlyFull
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: j, rule: a}
            exp_annotations:
              summary: "Rule a uses 80% of its quota"
              description: "At 100%, puts under the rule's prefix are rejected."
              runbook_url: http://localhost:8400/operations/runbook.html#holdfastquotanearlyfull
      - {alertname: HoldfastQuotaNearlyFull, eval_time: 14m}

  - name: without the series of the rules, another quota alert fires
    interval: 1m
    input_series:
      - series: 'holdfast_placement_quotas_nearly_full{job="anonymous"}'
        values: '0x5 2x5 0x5'
      - series: 'holdfast_placement_quotas_nearly_full{job="named"}'
        values: '1x17'
      - series: 'holdfast_placement_quota_bytes{job="named",rule="a",kind="max"}'
        values: '100x17'
    alert_rule_test:
      - {alertname: HoldfastUnnamedQuotaNearlyFull, eval_time: 5m}
      - alertname: HoldfastUnnamedQuotaNearlyFull
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: anonymous}
            exp_annotations:
              summary: "Rules that use 80% of their quota: 2"
              description: "At 100%, puts under a rule's prefix are rejected."
              runbook_url:
                http://localhost:8400/operations/runbook.html#holdfastunnamedquotanearlyfull
      - {alertname: HoldfastUnnamedQuotaNearlyFull, eval_time: 14m}

  - name: backup alerts depend on the kind of backup, and clear
    interval: 1m
    input_series:
      - series: 'holdfast_placement_backup_age_seconds{job="nightly"}'
        values: '86400x10 97200x10 60x5'
      - series: 'holdfast_placement_backup_continuous{job="nightly"}'
        values: '0x27'
      - series: 'holdfast_placement_backup_age_seconds{job="continuous"}'
        values: '5x10 1200x10 5x5'
      - series: 'holdfast_placement_backup_continuous{job="continuous"}'
        values: '1x27'
      - series: 'holdfast_placement_backup_age_seconds{job="none"}'
        values: '0x27'
    alert_rule_test:
      - {alertname: HoldfastBackupOld, eval_time: 10m}
      - alertname: HoldfastBackupOld
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: nightly}
            exp_annotations:
              summary: "The newest backup of nightly is more than 26 hours old"
              description: "Writes of the last 1d 3h 0m 0s are in no backup."
              runbook_url: http://localhost:8400/operations/runbook.html#holdfastbackupold
      - {alertname: HoldfastBackupOld, eval_time: 24m}
      - {alertname: HoldfastContinuousBackupLagging, eval_time: 10m}
      - alertname: HoldfastContinuousBackupLagging
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: continuous}
            exp_annotations:
              summary: "The continuous backup of continuous is more than 15 minutes behind"
              description: "Writes of the last 20m 0s are in no backup."
              runbook_url:
                http://localhost:8400/operations/runbook.html#holdfastcontinuousbackuplagging
      - {alertname: HoldfastContinuousBackupLagging, eval_time: 24m}
