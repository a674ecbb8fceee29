# `promtool test rules rules_test.yml`: what the rules make of figures that are put in, and which alerts fire and clear.
rule_files: [rules.yml, alerts.yml]
evaluation_interval: 15s

tests:
  - name: recordings
    interval: 15s
    input_series:
      - {series: 'holdfast_router_requests_total{job="holdfast",instance="r",op="put",code="201"}', values: '0+90x40'}
      - {series: 'holdfast_router_requests_total{job="holdfast",instance="r",op="put",code="503"}', values: '0+10x40'}
      - {series: 'holdfast_store_capacity_bytes{job="holdfast",instance="s",kind="total"}', values: '1000x40'}
      - {series: 'holdfast_store_capacity_bytes{job="holdfast",instance="s",kind="available"}', values: '250x40'}
      - {series: 'holdfast_placement_stores{job="holdfast",instance="a",state="up"}', values: '0x40'}
      - {series: 'holdfast_placement_stores{job="holdfast",instance="b",state="up"}', values: '3x40'}
    promql_expr_test:
      - expr: job:holdfast_router_errors:ratio_rate5m
        eval_time: 6m
        exp_samples: [{labels: 'job:holdfast_router_errors:ratio_rate5m{job="holdfast"}', value: 0.1}]
      - expr: instance:holdfast_store_available:ratio
        eval_time: 1m
        exp_samples: [{labels: 'instance:holdfast_store_available:ratio{job="holdfast",instance="s"}', value: 0.25}]
      - expr: job_state:holdfast_placement_stores:max
        eval_time: 1m
        exp_samples: [{labels: 'job_state:holdfast_placement_stores:max{job="holdfast",state="up"}', value: 3}]

  - name: a store is lost to damage, and has left once others have its replicas
    interval: 15s
    input_series:
      - {series: 'holdfast_placement_stores{job="holdfast",instance="p",state="lost"}', values: '0x4 1x8 0x10'}
    alert_rule_test:
      - {alertname: HoldfastStoreDamaged, eval_time: 1m}
      - alertname: HoldfastStoreDamaged
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: holdfast, state: lost}
            exp_annotations:
              summary: 1 store(s) of holdfast were lost to damage
              description: They found that what they have on disk is not what was written, and were given up; their replicas are made anew on others.
              runbook_url: docs/runbook.md#holdfaststoredamaged
      - {alertname: HoldfastStoreDamaged, eval_time: 4m}

  - name: a store is killed, given up, replaced, and comes back
    interval: 15s
    input_series:
      # Answers for a minute, is gone for four, and answers again.
      - {series: 'up{job="holdfast",instance="s3"}', values: '1x4 0x16 1x20'}
      - {series: 'holdfast_placement_heartbeat_age_seconds{job="holdfast",instance="p",store="3"}', values: '1x4 15+15x15 0x20'}
      - {series: 'holdfast_placement_stores{job="holdfast",instance="p",state="down"}', values: '0x6 1x14 0x20'}
      - {series: 'holdfast_placement_ranges{job="holdfast",instance="p",health="down_replica"}', values: '0x6 4x14 0x20'}
      - {series: 'holdfast_placement_operators_pending{job="holdfast",instance="p",type="move_replica"}', values: '0x6 2x14 0x20'}
    alert_rule_test:
      - {alertname: HoldfastProcessDown, eval_time: 1m}
      - alertname: HoldfastProcessDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, job: holdfast, instance: s3}
            exp_annotations:
              summary: s3 does not answer
              description: Prometheus has not reached s3 of holdfast for a minute.
              runbook_url: docs/runbook.md#holdfastprocessdown
      - {alertname: HoldfastProcessDown, eval_time: 7m}
      - alertname: HoldfastStoreDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, job: holdfast, state: down}
            exp_annotations:
              summary: 1 store(s) of holdfast are down
              description: The placement driver has not heard from them for half a minute. After ten minutes (store_replace_after_ms) it has their replicas made anew elsewhere.
              runbook_url: docs/runbook.md#holdfaststoredown
      - {alertname: HoldfastStoreDown, eval_time: 7m}
      # It is being made whole: nobody has to come.
      - {alertname: HoldfastRangesUnderReplicated, eval_time: 4m}
      - {alertname: HoldfastNoRoomForReplica, eval_time: 4m}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="HoldfastProcessDown"}', value: 1}
          - {labels: '{alertname="HoldfastStoreDown"}', value: 1}
          - {labels: '{alertname="HoldfastStoreSilent"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 8m, exp_samples: []}

  - name: a store that is gone is waited for, and then its replicas are made anew, or there is no room for them
    interval: 15s
    input_series:
      - {series: 'holdfast_placement_ranges{job="holdfast",instance="p",health="down_replica"}', values: '0x2 4x80'}
      - {series: 'holdfast_placement_operators_pending{job="holdfast",instance="p",type="move_replica"}', values: '0x40 2x42'}
      - {series: 'holdfast_placement_ranges{job="holdfast-2",instance="p",health="down_replica"}', values: '0x2 4x80'}
      - {series: 'holdfast_placement_operators_pending{job="holdfast-2",instance="p",type="move_replica"}', values: '0x83'}
    alert_rule_test:
      - {alertname: HoldfastNoRoomForReplica, eval_time: 10m}
      - alertname: HoldfastNoRoomForReplica
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: critical, job: holdfast-2}
            exp_annotations:
              summary: Ranges of holdfast-2 lack a replica and nothing is done about it
              description: "4 range(s) are in want of a replica and no operator is under way: most likely no store may take one."
              runbook_url: docs/runbook.md#holdfastnoroomforreplica

  - name: all placement members and routers are killed, and those of another cluster are no targets any more
    interval: 1m
    input_series:
      # They answer for five minutes, are gone for three hours, and answer again.
      - {series: 'up{job="holdfast",instance="p"}', values: '1x5 0x180 1x20'}
      - {series: 'up{job="holdfast",instance="r"}', values: '1x5 0x180 1x20'}
      - {series: 'holdfast_build_info{job="holdfast",instance="p",role="placement"}', values: '1x5 stale _x179 1x20'}
      - {series: 'holdfast_build_info{job="holdfast",instance="r",role="router"}', values: '1x5 stale _x179 1x20'}
      - {series: 'holdfast_placement_leader{job="holdfast",instance="p"}', values: '1x5 stale _x179 1x20'}
      # After ten minutes without an answer Prometheus is told to look for them no more, but for the store.
      - {series: 'up{job="holdfast-2",instance="p"}', values: '1x5 0x10 stale'}
      - {series: 'up{job="holdfast-2",instance="r"}', values: '1x5 0x10 stale'}
      - {series: 'up{job="holdfast-2",instance="s"}', values: '1x205'}
      - {series: 'holdfast_build_info{job="holdfast-2",instance="p",role="placement"}', values: '1x5 stale'}
      - {series: 'holdfast_build_info{job="holdfast-2",instance="r",role="router"}', values: '1x5 stale'}
      - {series: 'holdfast_build_info{job="holdfast-2",instance="s",role="store"}', values: '1x205'}
      - {series: 'holdfast_placement_leader{job="holdfast-2",instance="p"}', values: '1x5 stale'}
    alert_rule_test:
      - {alertname: HoldfastNoPlacementLeader, eval_time: 5m}
      - {alertname: HoldfastNoRouter, eval_time: 5m}
      - alertname: HoldfastNoPlacementLeader
        eval_time: 3h
        exp_alerts:
          - exp_labels: {severity: critical, job: holdfast}
            exp_annotations:
              summary: The placement driver of holdfast has no leader
              description: Reads and writes go on; nothing is split, moved or repaired, and no store or router can join.
              runbook_url: docs/runbook.md#holdfastnoplacementleader
      - alertname: HoldfastNoRouter
        eval_time: 3h
        exp_alerts:
          - exp_labels: {severity: critical, job: holdfast}
            exp_annotations:
              summary: No router of holdfast answers
              description: "Prometheus has not reached any for a minute: most likely no client does."
              runbook_url: docs/runbook.md#holdfastnorouter
    promql_expr_test:
      - expr: count by (job, alertname) (ALERTS{alertstate="firing",severity="critical"})
        eval_time: 10m
        exp_samples:
          - {labels: '{job="holdfast",alertname="HoldfastNoPlacementLeader"}', value: 1}
          - {labels: '{job="holdfast",alertname="HoldfastNoRouter"}', value: 1}
          - {labels: '{job="holdfast-2",alertname="HoldfastNoPlacementLeader"}', value: 1}
          - {labels: '{job="holdfast-2",alertname="HoldfastNoRouter"}', value: 1}
      - {expr: 'ALERTS', eval_time: 195m, exp_samples: []}

  - name: a placement member is started with an empty directory, and its own is put back
    interval: 15s
    input_series:
      - {series: 'holdfast_store_forgotten_total{job="holdfast",instance="s"}', values: '0x4 15+15x7 120x20'}
    alert_rule_test:
      - {alertname: HoldfastPlacementForgot, eval_time: 1m}
      - alertname: HoldfastPlacementForgot
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: holdfast}
            exp_annotations:
              summary: The placement driver of holdfast has lost its state
              description: It does not know stores that are there. Reads and writes go on; nothing is split, moved or repaired, and no store or router can join.
              runbook_url: docs/runbook.md#holdfastplacementforgot
      - {alertname: HoldfastPlacementForgot, eval_time: 6m}

  - name: clients that do not wait are told of, and wake nobody up
    interval: 15s
    input_series:
      - {series: 'holdfast_router_requests_total{job="holdfast",instance="r",op="get",code="200"}', values: '0+80x80'}
      - {series: 'holdfast_router_requests_total{job="holdfast",instance="r",op="get",code="499"}', values: '0+20x80'}
    alert_rule_test:
      - {alertname: HoldfastRequestsFail, eval_time: 15m}
      - alertname: HoldfastClientsGiveUp
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: holdfast}
            exp_annotations:
              summary: 20% of the requests to holdfast are given up by their clients
              description: For five minutes clients have left, or cancelled them, before there was an answer.
              runbook_url: docs/runbook.md#holdfastclientsgiveup

  - name: everything that is unwell for long fires
    interval: 15s
    input_series:
      - {series: 'holdfast_build_info{job="holdfast",instance="p",role="placement"}', values: '1x120'}
      - {series: 'holdfast_placement_leader{job="holdfast",instance="p"}', values: '0x120'}
      - {series: 'holdfast_placement_ranges{job="holdfast",instance="p",health="no_leader"}', values: '1x120'}
      - {series: 'holdfast_placement_ranges{job="holdfast",instance="p",health="under"}', values: '2x120'}
      - {series: 'holdfast_placement_operators_pending{job="holdfast",instance="p",type="add_replica"}', values: '0x120'}
      - {series: 'holdfast_router_requests_total{job="holdfast",instance="r",op="put",code="201"}', values: '0+90x120'}
      - {series: 'holdfast_router_requests_total{job="holdfast",instance="r",op="put",code="504"}', values: '0+10x120'}
      - {series: 'holdfast_router_requests_total{job="holdfast",instance="r",op="put",code="499"}', values: '0+20x120'}
      - {series: 'holdfast_router_request_duration_seconds_bucket{job="holdfast",instance="r",op="put",outcome="ok",le="1"}', values: '0x120'}
      - {series: 'holdfast_router_request_duration_seconds_bucket{job="holdfast",instance="r",op="put",outcome="ok",le="+Inf"}', values: '0+9x120'}
      - {series: 'holdfast_router_request_duration_seconds_bucket{job="holdfast",instance="r",op="put",outcome="ok",le="3.2"}', values: '0+9x120'}
      - {series: 'holdfast_wal_fsync_seconds_bucket{job="holdfast",instance="s",le="0.256"}', values: '0x120'}
      - {series: 'holdfast_wal_fsync_seconds_bucket{job="holdfast",instance="s",le="0.512"}', values: '0+9x120'}
      - {series: 'holdfast_wal_fsync_seconds_bucket{job="holdfast",instance="s",le="+Inf"}', values: '0+9x120'}
      - {series: 'holdfast_raft_log_append_seconds_bucket{job="holdfast",instance="s",le="0.256"}', values: '0x120'}
      - {series: 'holdfast_raft_log_append_seconds_bucket{job="holdfast",instance="s",le="0.512"}', values: '0+9x120'}
      - {series: 'holdfast_raft_log_append_seconds_bucket{job="holdfast",instance="s",le="+Inf"}', values: '0+9x120'}
      - {series: 'holdfast_raft_apply_seconds_bucket{job="holdfast",instance="s",le="0.256"}', values: '0x120'}
      - {series: 'holdfast_raft_apply_seconds_bucket{job="holdfast",instance="s",le="0.512"}', values: '0+9x120'}
      - {series: 'holdfast_raft_apply_seconds_bucket{job="holdfast",instance="s",le="+Inf"}', values: '0+9x120'}
      - {series: 'holdfast_engine_write_stalls_total{job="holdfast",instance="s",cause="tables"}', values: '0+1x120'}
      - {series: 'holdfast_raft_elections_total{job="holdfast",instance="s",result="timed_out"}', values: '0+9x120'}
      - {series: 'holdfast_store_capacity_bytes{job="holdfast",instance="s",kind="total"}', values: '100000x120'}
      - {series: 'holdfast_store_capacity_bytes{job="holdfast",instance="s",kind="available"}', values: '9000-50x120'}
      - {series: 'process_open_fds{job="holdfast",instance="s"}', values: '900x120'}
      - {series: 'process_max_fds{job="holdfast",instance="s"}', values: '1000x120'}
      # Five seconds ahead of the samples' own time.
      - {series: 'holdfast_wall_clock_seconds{job="holdfast",instance="s"}', values: '5+15x120'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="HoldfastAppendSlow"}', value: 1}
          - {labels: '{alertname="HoldfastApplySlow"}', value: 1}
          - {labels: '{alertname="HoldfastClientsGiveUp"}', value: 1}
          - {labels: '{alertname="HoldfastClockOff"}', value: 1}
          - {labels: '{alertname="HoldfastDescriptorsShort"}', value: 1}
          - {labels: '{alertname="HoldfastDiskFilling"}', value: 1}
          - {labels: '{alertname="HoldfastDiskFullSoon"}', value: 1}
          - {labels: '{alertname="HoldfastDiskNearlyFull"}', value: 1}
          - {labels: '{alertname="HoldfastFsyncSlow"}', value: 1}
          - {labels: '{alertname="HoldfastLeadersChange"}', value: 1}
          - {labels: '{alertname="HoldfastNoPlacementLeader"}', value: 1}
          - {labels: '{alertname="HoldfastNoRoomForReplica"}', value: 1}
          - {labels: '{alertname="HoldfastRangesUnderReplicated"}', value: 1}
          - {labels: '{alertname="HoldfastRangesWithoutLeader"}', value: 1}
          - {labels: '{alertname="HoldfastRequestsFail"}', value: 1}
          - {labels: '{alertname="HoldfastRequestsSlow"}', value: 1}
          - {labels: '{alertname="HoldfastWritesStall"}', value: 1}

  - name: replicas that differ are told at once, and no more once they are gone
    interval: 15s
    input_series:
      - {series: 'holdfast_store_divergent_ranges{job="holdfast",instance="a"}', values: '0x4 1x10 0x20'}
      - {series: 'holdfast_store_divergent_ranges{job="holdfast",instance="b"}', values: '0x4 2x10 0x20'}
      - {series: 'holdfast_store_divergent_ranges{job="holdfast",instance="c"}', values: '0x40'}
    alert_rule_test:
      - {alertname: HoldfastReplicasDiffer, eval_time: 1m}
      - alertname: HoldfastReplicasDiffer
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: holdfast}
            exp_annotations:
              summary: Replicas of a range of holdfast hold different data
              description: Up to 2 range(s) of one store. What is read depends on who leads.
              runbook_url: docs/runbook.md#holdfastreplicasdiffer
      - {alertname: HoldfastReplicasDiffer, eval_time: 8m}

  - name: an upgrade that takes long is told, and one that does not is not
    interval: 1m
    input_series:
      - {series: 'holdfast_build_info{job="holdfast",instance="a",version="1",commit="x",role="store"}', values: '1x100'}
      - {series: 'holdfast_build_info{job="holdfast",instance="b",version="2",commit="y",role="store"}', values: '1x100'}
    alert_rule_test:
      - {alertname: HoldfastVersionsMixed, eval_time: 30m}
      - alertname: HoldfastVersionsMixed
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: info, job: holdfast}
            exp_annotations:
              summary: 2 builds run in holdfast
              description: "For an hour: an upgrade that was not finished."
              runbook_url: docs/runbook.md#holdfastversionsmixed

  - name: a cluster at ease has no alert
    interval: 15s
    input_series:
      - {series: 'up{job="holdfast",instance="s"}', values: '1x120'}
      - {series: 'holdfast_build_info{job="holdfast",instance="a",role="placement"}', values: '1x120'}
      - {series: 'holdfast_build_info{job="holdfast",instance="r",role="router"}', values: '1x120'}
      - {series: 'holdfast_placement_leader{job="holdfast",instance="a"}', values: '1x120'}
      - {series: 'holdfast_placement_leader{job="holdfast",instance="b"}', values: '0x120'}
      - {series: 'holdfast_placement_heartbeat_age_seconds{job="holdfast",instance="a",store="1"}', values: '1x120'}
      - {series: 'holdfast_placement_ranges{job="holdfast",instance="a",health="ok"}', values: '9x120'}
      - {series: 'holdfast_placement_ranges{job="holdfast",instance="a",health="under"}', values: '0x120'}
      - {series: 'holdfast_placement_operators_pending{job="holdfast",instance="a",type="split"}', values: '0x120'}
      - {series: 'holdfast_store_divergent_ranges{job="holdfast",instance="s"}', values: '0x120'}
      - {series: 'holdfast_wall_clock_seconds{job="holdfast",instance="s"}', values: '0.1+15x120'}
      - {series: 'holdfast_store_capacity_bytes{job="holdfast",instance="s",kind="total"}', values: '100000x120'}
      - {series: 'holdfast_store_capacity_bytes{job="holdfast",instance="s",kind="available"}', values: '60000-1x120'}
      - {series: 'holdfast_raft_elections_total{job="holdfast",instance="s",result="won"}', values: '0 0 0 9x117'}
      - {series: 'holdfast_router_requests_total{job="holdfast",instance="r",op="get",code="200"}', values: '0+95x120'}
      - {series: 'holdfast_router_requests_total{job="holdfast",instance="r",op="get",code="499"}', values: '0+5x120'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 29m, exp_samples: []}

  - name: a certificate is about to end, and is exchanged
    interval: 15s
    input_series:
      - {series: 'holdfast_tls_certificate_not_after_seconds{job="holdfast",instance="s"}', values: '864000x8 8640000x12'}
      - {series: 'holdfast_tls_certificate_not_after_seconds{job="holdfast",instance="plain"}', values: '0x20'}
    alert_rule_test:
      - alertname: HoldfastCertificateEnds
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: warning, job: holdfast, instance: s}
            exp_annotations:
              summary: The certificate of s ends within two weeks
              description: From then on no other process accepts it.
              runbook_url: docs/runbook.md#holdfastcertificateends
      - {alertname: HoldfastCertificateEnds, eval_time: 4m}
