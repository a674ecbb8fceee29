# Alerts, each with an entry in docs/runbook.md. Three levels: `critical` wakes somebody up, since requests fail or soon will;
# `warning` is for the same day; `info` is for the next look.
groups:
  - name: holdfast-availability
    rules:
      - alert: HoldfastProcessDown
        expr: up{job=~"holdfast.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Prometheus has not reached {{ $labels.instance }} of {{ $labels.job }} for a minute."
          runbook_url: docs/runbook.md#holdfastprocessdown
      - alert: HoldfastStoreSilent
        expr: job_store:holdfast_placement_heartbeat_age_seconds:max > 15
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "Store {{ $labels.store }} is silent"
          description: "The placement driver of {{ $labels.job }} has not heard from store {{ $labels.store }} for {{ $value | humanizeDuration }}."
          runbook_url: docs/runbook.md#holdfaststoresilent
      - alert: HoldfastStoreDown
        expr: job_state:holdfast_placement_stores:max{state="down"} > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} store(s) of {{ $labels.job }} are down"
          description: "The placement driver has not heard from them for half a minute. After ten minutes (store_replace_after_ms) it has their replicas made anew elsewhere."
          runbook_url: docs/runbook.md#holdfaststoredown
      - alert: HoldfastStoreDamaged
        expr: job_state:holdfast_placement_stores:max{state="lost"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} store(s) of {{ $labels.job }} were lost to damage"
          description: "They found that what they have on disk is not what was written, and were given up; their replicas are made anew on others."
          runbook_url: docs/runbook.md#holdfaststoredamaged
      - alert: HoldfastRangesWithoutLeader
        expr: job_health:holdfast_placement_ranges:max{health="no_leader"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} range(s) of {{ $labels.job }} have no leader, or no majority"
          description: "Nothing in them can be read or written, for a minute now."
          runbook_url: docs/runbook.md#holdfastrangeswithoutleader
      - alert: HoldfastRangesUnderReplicated
        expr: sum by (job) (job_health:holdfast_placement_ranges:max{health=~"under|down_replica"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} range(s) of {{ $labels.job }} lack a replica"
          description: "They have been in want of a replica for 15 minutes; one more loss may end their majority."
          runbook_url: docs/runbook.md#holdfastrangesunderreplicated
      - alert: HoldfastNoRoomForReplica
        expr: |
          sum by (job) (job_health:holdfast_placement_ranges:max{health=~"under|down_replica"}) > 0
            and on (job) sum by (job) (holdfast_placement_operators_pending) == 0
        # A store that is down is waited for first: ten minutes, by default.
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "Ranges of {{ $labels.job }} lack a replica and nothing is done about it"
          description: "{{ $value }} range(s) are in want of a replica and no operator is under way: most likely no store may take one."
          runbook_url: docs/runbook.md#holdfastnoroomforreplica
      - alert: HoldfastNoPlacementLeader
        expr: |
          group by (job) (instance_role:holdfast_build_info:last{role="placement"})
            unless on (job) holdfast_placement_leader == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The placement driver of {{ $labels.job }} has no leader"
          description: "Reads and writes go on; nothing is split, moved or repaired, and no store or router can join."
          runbook_url: docs/runbook.md#holdfastnoplacementleader
      - alert: HoldfastPlacementForgot
        expr: sum by (job) (increase(holdfast_store_forgotten_total[2m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "The placement driver of {{ $labels.job }} has lost its state"
          description: "It does not know stores that are there. Reads and writes go on; nothing is split, moved or repaired, and no store or router can join."
          runbook_url: docs/runbook.md#holdfastplacementforgot
      - alert: HoldfastNoRouter
        expr: |
          group by (job) (instance_role:holdfast_build_info:last{role="router"})
            unless on (job) holdfast_build_info{role="router"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No router of {{ $labels.job }} answers"
          description: "Prometheus has not reached any for a minute: most likely no client does."
          runbook_url: docs/runbook.md#holdfastnorouter
      - alert: HoldfastRequestsFail
        expr: job:holdfast_router_errors:ratio_rate5m > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.job }} fail"
          description: "Routers have answered them with a 5xx status for five minutes."
          runbook_url: docs/runbook.md#holdfastrequestsfail
      # Clients that ask twice and cancel the slower request do this to a healthy cluster, too: it wakes nobody up.
      - alert: HoldfastClientsGiveUp
        expr: |
          sum by (job) (rate(holdfast_router_requests_total{code="499"}[5m]))
            / sum by (job) (rate(holdfast_router_requests_total[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.job }} are given up by their clients"
          description: "For five minutes clients have left, or cancelled them, before there was an answer."
          runbook_url: docs/runbook.md#holdfastclientsgiveup

  - name: holdfast-latency
    rules:
      - alert: HoldfastRequestsSlow
        expr: job_op:holdfast_router_request_duration_seconds:p99_5m{op=~"get|put|delete"} > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.op }} is slow in {{ $labels.job }}"
          description: "One of a hundred takes longer than {{ $value | humanizeDuration }}."
          runbook_url: docs/runbook.md#holdfastrequestsslow
      - alert: HoldfastFsyncSlow
        expr: instance:holdfast_wal_fsync_seconds:p99_5m > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow to sync"
          description: "The 99th percentile of an fsync of the log is {{ $value | humanizeDuration }}."
          runbook_url: docs/runbook.md#holdfastfsyncslow
      - alert: HoldfastAppendSlow
        expr: instance:holdfast_raft_log_append_seconds:p99_5m > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Appends to the log of {{ $labels.instance }} are slow"
          description: "The 99th percentile of an append is {{ $value | humanizeDuration }}."
          runbook_url: docs/runbook.md#holdfastappendslow
      - alert: HoldfastApplySlow
        expr: instance:holdfast_raft_apply_seconds:p99_5m > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is slow to apply"
          description: "The 99th percentile of applying an entry is {{ $value | humanizeDuration }}."
          runbook_url: docs/runbook.md#holdfastapplyslow
      - alert: HoldfastWritesStall
        expr: sum by (job, instance, cause) (increase(holdfast_engine_write_stalls_total[5m])) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Writes stall on {{ $labels.instance }}"
          description: "The engine held writes up {{ $value | humanize }} times in five minutes, because of {{ $labels.cause }}."
          runbook_url: docs/runbook.md#holdfastwritesstall
      - alert: HoldfastLeadersChange
        expr: sum by (job) (rate(holdfast_raft_elections_total[10m])) > 0.2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Leaders of {{ $labels.job }} change all the time"
          description: "{{ $value | humanize }} elections a second, for ten minutes."
          runbook_url: docs/runbook.md#holdfastleaderschange

  - name: holdfast-integrity
    rules:
      - alert: HoldfastReplicasDiffer
        expr: max by (job) (holdfast_store_divergent_ranges) > 0
        labels: {severity: critical}
        annotations:
          summary: "Replicas of a range of {{ $labels.job }} hold different data"
          description: "Up to {{ $value }} range(s) of one store. What is read depends on who leads."
          runbook_url: docs/runbook.md#holdfastreplicasdiffer

  - name: holdfast-room
    rules:
      - alert: HoldfastDiskFilling
        expr: instance:holdfast_store_available:ratio < 0.2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has filled 80 % of the disk that it may fill"
          description: "{{ $value | humanizePercentage }} of that is left."
          runbook_url: docs/runbook.md#holdfastdiskfilling
      - alert: HoldfastDiskNearlyFull
        expr: instance:holdfast_store_available:ratio < 0.1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has filled 90 % of the disk that it may fill"
          description: "{{ $value | humanizePercentage }} of that is left; with nothing left it refuses puts."
          runbook_url: docs/runbook.md#holdfastdisknearlyfull
      - alert: HoldfastDiskFullSoon
        expr: |
          predict_linear(holdfast_store_capacity_bytes{kind="available"}[1h], 4 * 3600) < 0
            and ignoring (kind) instance:holdfast_store_available:ratio < 0.4
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will have filled its disk within four hours"
          description: "As it went in the last hour, nothing will be left in four, and puts be refused."
          runbook_url: docs/runbook.md#holdfastdiskfullsoon
      - alert: HoldfastDescriptorsShort
        expr: process_open_fds{job=~"holdfast.*"} / process_max_fds{job=~"holdfast.*"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs out of file descriptors"
          description: "{{ $value | humanizePercentage }} of those that it may have are open."
          runbook_url: docs/runbook.md#holdfastdescriptorsshort

  - name: holdfast-hygiene
    rules:
      - alert: HoldfastClockOff
        expr: abs(holdfast_wall_clock_seconds - timestamp(holdfast_wall_clock_seconds)) > 0.5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is off"
          description: "It differs from Prometheus's by {{ $value | humanizeDuration }}."
          runbook_url: docs/runbook.md#holdfastclockoff
      - alert: HoldfastVersionsMixed
        expr: count by (job) (count by (job, version, commit) (holdfast_build_info)) > 1
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "{{ $value }} builds run in {{ $labels.job }}"
          description: "For an hour: an upgrade that was not finished."
          runbook_url: docs/runbook.md#holdfastversionsmixed
      - alert: HoldfastCertificateEnds
        expr: (holdfast_tls_certificate_not_after_seconds > 0) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} ends within two weeks"
          description: "From then on no other process accepts it."
          runbook_url: docs/runbook.md#holdfastcertificateends
