# Alerting rules. Each has a section in docs/operations/runbook.md. Severities:
#   critical  page the on-call engineer: requests are failing or soon will
#   warning   handle the same day
#   info      handle at the next routine review
#
# The runbook links are for `just serve-docs`. Replace http://localhost:8400 with the address at
# which you publish the documentation.
#
# A dead process fires only HoldfastProcessDown, unless the cluster loses a quorum with it.
groups:
  - name: holdfast-health
    rules:
      - alert: HoldfastClusterCritical
        expr: max by (job) (holdfast_placement_health) >= 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The health of {{ $labels.job }} is critical"
          description: >-
            Some data is unavailable or inconsistent. Run holdfast status for the reasons.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastclustercritical
      # Omits checks that have their own alert, and those that a dead store explains.
      - alert: HoldfastClusterDegraded
        expr: |
          max by (job, check) (holdfast_placement_health_check_failing{
            check!~"no_redundancy|under_replicated|replicas_lagging|repair_disabled|link_broken",
            check!~"router_not_up|placement_member_not_up|(placement_)?zone_majority",
            check!~"tls_reload_failed|revocations_missing"
          }) > 0
            unless on (job, check) (
              holdfast_placement_health_check_failing{
                check=~"(server|store)_not_up|rule_violated"
              } and on (job) holdfast_placement_store_state{state=~"down|lost"}
            )
            unless on (job) holdfast_placement_health >= 2
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Health check {{ $labels.check }} of {{ $labels.job }} is failing"
          description: >-
            It has been failing for 15 minutes. Run holdfast status for the reason.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastclusterdegraded
      - alert: HoldfastNoRedundancy
        expr: |
          sum by (job) (job_state:holdfast_placement_stores:max{state!="removed"})
            < max by (job) (holdfast_placement_replication_factor)
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.job }} has only {{ $value }} store(s)"
          description: >-
            Its data has fewer replicas than replication_factor. Add servers or stores.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastnoredundancy
      - alert: HoldfastZoneMajority
        expr: |
          max by (job) (
            holdfast_placement_health_check_failing{check=~"(placement_)?zone_majority"}
          ) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} would not survive the loss of a zone"
          description: >-
            A range, the sequencer or the placement driver has half or more of its voters in one
            zone. Run holdfast status for the zone, and do not stop it.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastzonemajority
      - alert: HoldfastPlacementMemberDown
        expr: |
          max by (job) (holdfast_placement_health_check_failing{check="placement_member_not_up"})
            > 0
            unless on (job) (
              instance:holdfast_process:info{role="placement"}
                and on (job, name) name:holdfast_process:down
            )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A placement member of {{ $labels.job }} is not up"
          description: >-
            It is unreachable, lagging or not a voter. Another failure may cost the quorum.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastplacementmemberdown
      - alert: HoldfastRouterDown
        expr: |
          group by (job, name) (
            instance:holdfast_process:info and on (job, instance) holdfast_router_ready == 0
              and on (job) holdfast_router_ready == 1
              unless on (job, name) name:holdfast_process:down
          )
          or on (job)
          max by (job) (holdfast_placement_health_check_failing{check="router_not_up"}) > 0
            unless on (job) (
              instance:holdfast_process:info{role="router"}
                and on (job, name) name:holdfast_process:down
            )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.name `A router` }} of {{ $labels.job }} is not serving normally"
          description: >-
            The router sends no heartbeats, is not ready or cannot reach a store.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastrouterdown
      - alert: HoldfastLinkBroken
        expr: max by (job) (holdfast_placement_health_check_failing{check="link_broken"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A network link in {{ $labels.job }} is broken"
          description: >-
            Its traffic is relayed through another process. `holdfast status` names the link.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastlinkbroken
      - alert: HoldfastReplicasLagging
        expr: max by (job) (holdfast_placement_health_check_failing{check="replicas_lagging"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Replicas of {{ $labels.job }} are not keeping up"
          description: >-
            Their stores are up, but they are missing, unreachable or behind their leaders.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastreplicaslagging
      - alert: HoldfastRepairDisabled
        expr: max by (job) (holdfast_placement_health_check_failing{check="repair_disabled"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Replica repair is off in {{ $labels.job }}"
          description: >-
            Lost replicas are not replaced while schedulers.repair is off.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastrepairdisabled

  - name: holdfast-availability
    rules:
      # Alerts about outages use the routers' metrics, because the placement driver may be down too.
      - alert: HoldfastClusterUnavailable
        expr: max by (job) (holdfast_router_ready) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No router of {{ $labels.job }} can serve requests"
          description: "Reads and writes fail. Run holdfast status for the reasons."
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastclusterunavailable
      - alert: HoldfastProcessDown
        expr: name:holdfast_process:down
        for: 45s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }} of {{ $labels.job }} is down"
          description: >-
            Prometheus cannot scrape it, or it sends no heartbeats. Another failure may cost a
            quorum.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastprocessdown
      - alert: HoldfastStoreCorrupt
        expr: |
          group by (job, name) (label_replace(
            holdfast_placement_store_state{state="lost"}, "name", "$1", "store", "(.*)"
          ))
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }} of {{ $labels.job }} has lost its data"
          description: >-
            Its store detected corrupt or missing data. Its replicas are rebuilt on other stores.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfaststorecorrupt
      - alert: HoldfastSequencerUnavailable
        expr: |
          max by (job) (holdfast_placement_health_check_failing{check="sequencer_unavailable"}) > 0
            or min by (job) (holdfast_router_probe_failing{target="sequencer"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The sequencer of {{ $labels.job }} is unavailable"
          description: >-
            It has no leader or no quorum. All writes, snapshot reads and new watches fail.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastsequencerunavailable
      - alert: HoldfastRangesWithoutLeader
        expr: |
          max by (job) (job_health:holdfast_placement_ranges:max{health="no_leader"}) > 0
            or min by (job) (holdfast_router_unreachable_ranges) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} range(s) of {{ $labels.job }} have no leader or no quorum"
          description: "These ranges have been unavailable for reads and writes for 1 minute."
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastrangeswithoutleader
      - alert: HoldfastRangesUnderReplicated
        expr: job:holdfast_placement_ranges:repairable > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} range(s) of {{ $labels.job }} are under-replicated"
          description: >-
            These ranges have been missing a replica for 15 minutes. One more failure may cost them
            their quorum.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastrangesunderreplicated
      - alert: HoldfastReplicaRepairStalled
        expr: |
          job:holdfast_placement_ranges:repairable > 0
            and on (job) max by (job) (holdfast_placement_operators_pending) == 0
        # The placement driver waits for a down store (10 minutes by default) before repairing.
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "Under-replicated ranges of {{ $labels.job }} are not being repaired"
          description: >-
            {{ $value }} range(s) are missing a replica and no operator is running. Most likely no
            store is eligible for a new replica.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastreplicarepairstalled
      - alert: HoldfastNoPlacementLeader
        expr: |
          group by (job) (instance:holdfast_process:info{role=~"server|placement"})
            unless on (job) holdfast_placement_leader == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The placement driver of {{ $labels.job }} has no leader"
          description: >-
            Ranges are not split, moved or repaired, and no store or router can join. With
            authentication on, routers stop serving after limits.access_stale_ms (15 minutes).
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastnoplacementleader
      - alert: HoldfastPlacementStateLost
        expr: sum by (job) (increase(holdfast_store_unknown_to_placement_total[2m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "The placement driver of {{ $labels.job }} has lost its state"
          description: >-
            It does not recognize running stores. Ranges are not split, moved or repaired, and no
            store or router can join. With
            authentication on, routers stop serving after limits.access_stale_ms (15 minutes).
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastplacementstatelost
      - alert: HoldfastNoRouter
        expr: |
          group by (job) (instance:holdfast_process:info{role=~"server|router"})
            unless on (job) holdfast_build_info{role=~"server|router"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No router of {{ $labels.job }} is reachable"
          description: >-
            Prometheus has failed to scrape any router for 1 minute. Clients probably cannot connect
            either.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastnorouter
      - alert: HoldfastHighErrorRate
        expr: job:holdfast_router_errors:ratio_rate5m > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests to {{ $labels.job }} are failing"
          description: "The rate of 5xx responses from routers has been above 1% for 5 minutes."
          runbook_url: http://localhost:8400/operations/runbook.html#holdfasthigherrorrate
      # Only a warning, because clients that hedge requests and cancel the slower one also trigger
      # this on a healthy cluster.
      - alert: HoldfastClientCancellations
        expr: |
          sum by (job) (rate(holdfast_router_requests_total{op!="other",code="499"}[5m]))
            / sum by (job) (rate(holdfast_router_requests_total{op!="other"}[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of requests to {{ $labels.job }} are cancelled by
            clients
          description: >-
            For 5 minutes, clients have been disconnecting or cancelling requests before receiving a
            response.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastclientcancellations

  - name: holdfast-latency
    rules:
      - alert: HoldfastRequestsSlow
        expr: |
          job_op:holdfast_router_request_duration_seconds:p99_5m{
            op=~"get|put|delete|delete_range|txn|lease|lock"
          } > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.op }} requests to {{ $labels.job }} are slow"
          description: "The p99 latency is {{ $value | humanizeDuration }}."
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastrequestsslow
      - alert: HoldfastFsyncSlow
        expr: |
          (instance:holdfast_wal_fsync_seconds:p99_5m > 0.1)
            * on (job, instance) group_left (name) instance:holdfast_process:info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "WAL fsync is slow on {{ $labels.name }}"
          description: "The p99 fsync latency of the Raft log is {{ $value | humanizeDuration }}."
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastfsyncslow
      - alert: HoldfastAppendSlow
        expr: |
          (instance:holdfast_raft_log_append_seconds:p99_5m > 0.25)
            * on (job, instance) group_left (name) instance:holdfast_process:info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Raft log appends are slow on {{ $labels.name }}"
          description: "The p99 append latency is {{ $value | humanizeDuration }}."
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastappendslow
      - alert: HoldfastApplySlow
        expr: |
          (instance:holdfast_raft_apply_seconds:p99_5m > 0.1)
            * on (job, instance) group_left (name) instance:holdfast_process:info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Raft apply is slow on {{ $labels.name }}"
          description: "The p99 time to apply an entry is {{ $value | humanizeDuration }}."
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastapplyslow
      - alert: HoldfastWriteStalls
        expr: |
          (sum by (job, instance, cause) (increase(holdfast_engine_write_stalls_total[5m])) > 5)
            * on (job, instance) group_left (name) instance:holdfast_process:info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Writes are stalling on {{ $labels.name }}"
          description: >-
            The engine stalled writes {{ $value | humanize }} times in 5 minutes (cause:
            {{ $labels.cause }}).
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastwritestalls
      - alert: HoldfastFrequentElections
        expr: sum by (job) (rate(holdfast_raft_elections_total[5m])) > 0.2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Raft elections are frequent in {{ $labels.job }}"
          description: >-
            The rate has been high for 10 minutes and is now {{ $value | humanize }} elections per
            second.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastfrequentelections

  - name: holdfast-integrity
    rules:
      - alert: HoldfastReplicasDiverged
        expr: max by (job) (holdfast_store_divergent_ranges) > 0
        labels: {severity: critical}
        annotations:
          summary: "Replicas of a range in {{ $labels.job }} have diverged"
          description: >-
            Up to {{ $value }} range(s) per store have replicas with different data. Read results
            depend on which replica is the leader.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastreplicasdiverged

  - name: holdfast-capacity
    rules:
      - alert: HoldfastDiskFilling
        expr: |
          (instance:holdfast_store_available:ratio < 0.2)
            * on (job, instance) group_left (name) instance:holdfast_process:info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }} has used 80% of its disk capacity"
          description: "{{ $value | humanizePercentage }} of the store's capacity is available."
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastdiskfilling
      - alert: HoldfastDiskNearlyFull
        expr: |
          (instance:holdfast_store_available:ratio < 0.1)
            * on (job, instance) group_left (name) instance:holdfast_process:info
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.name }} has used 90% of its disk capacity"
          description: >-
            {{ $value | humanizePercentage }} of the store's capacity is available. The store
            rejects puts when none is left.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastdisknearlyfull
      - alert: HoldfastDiskFullSoon
        expr: |
          (predict_linear(holdfast_store_capacity_bytes{kind="available"}[1h], 4 * 3600) < 0
            and ignoring (kind) instance:holdfast_store_available:ratio < 0.4)
            * on (job, instance) group_left (name) instance:holdfast_process:info
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.name }} will be full within 4 hours"
          description: >-
            At the growth rate of the last hour, the store will run out of space and reject puts
            within 4 hours.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastdiskfullsoon
      - alert: HoldfastQuotaNearlyFull
        expr: |
          max by (job, rule) (holdfast_placement_quota_bytes{kind="used"})
            / (max by (job, rule) (holdfast_placement_quota_bytes{kind="max"}) > 0) >= 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Rule {{ $labels.rule }} uses {{ $value | humanizePercentage }} of its quota"
          description: "At 100%, puts under the rule's prefix are rejected."
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastquotanearlyfull
      # A scrape without a credential has no series for each rule.
      - alert: HoldfastUnnamedQuotaNearlyFull
        expr: |
          max by (job) (holdfast_placement_quotas_nearly_full) > 0
            unless on (job) holdfast_placement_quota_bytes
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Rules that use 80% of their quota: {{ $value }}"
          description: "At 100%, puts under a rule's prefix are rejected."
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastunnamedquotanearlyfull
      - alert: HoldfastFileDescriptorsLow
        expr: |
          (process_open_fds{job=~"holdfast.*"} / process_max_fds{job=~"holdfast.*"} > 0.8)
            * on (job, instance) group_left (name) instance:holdfast_process:info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }} is running out of file descriptors"
          description: "{{ $value | humanizePercentage }} of the file descriptor limit is in use."
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastfiledescriptorslow

  - name: holdfast-maintenance
    rules:
      - alert: HoldfastClockSkew
        expr: |
          (abs(holdfast_wall_clock_seconds - timestamp(holdfast_wall_clock_seconds)) > 0.5)
            * on (job, instance) group_left (name) instance:holdfast_process:info
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.name }} is skewed"
          description: >-
            It differs from the Prometheus server's clock by {{ $value | humanizeDuration }}.
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastclockskew
      - alert: HoldfastVersionsMixed
        expr: count by (job) (count by (job, version, commit) (holdfast_build_info)) > 1
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "{{ $value }} different builds are running in {{ $labels.job }}"
          description: "Builds have been mixed for 1 hour, so a rolling restart may be stuck."
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastversionsmixed
      # A week allows a trial of the new release. The window keeps an election from restarting it.
      - alert: HoldfastUpgradeUnfinished
        expr: max by (job) (max_over_time(holdfast_upgrade_unfinished[15m])) == 1
        for: 7d
        labels: {severity: warning}
        annotations:
          summary: "The upgrade of {{ $labels.job }} has been unfinished for 7 days"
          description: "Finalize it or roll it back. Run holdfast upgrade status for the next step."
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastupgradeunfinished
      - alert: HoldfastCertificateExpiring
        expr: |
          (holdfast_tls_certificate_not_after_seconds - time() < 14 * 86400)
            * on (job, instance) group_left (name) instance:holdfast_process:info
        labels: {severity: warning}
        annotations:
          summary: "The TLS certificate of {{ $labels.name }} expires within 14 days"
          description: "Other processes will reject the certificate once it expires."
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastcertificateexpiring
      - alert: HoldfastTlsFileNotApplied
        expr: |
          max by (job, check) (
            holdfast_placement_health_check_failing{check=~"tls_reload_failed|revocations_missing"}
          ) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A certificate or revocation list of {{ $labels.job }} is not in force"
          description: "`holdfast status` names the process and the reason."
          runbook_url: http://localhost:8400/operations/runbook.html#holdfasttlsfilenotapplied
      # The age is 0 before the first backup. The window keeps an election from restarting the wait.
      - alert: HoldfastNoBackup
        expr: max by (job) (max_over_time(holdfast_placement_backup_age_seconds[1h])) == 0
        for: 26h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has never been backed up"
          description: "No backup has succeeded in 26 hours. Check the backup job."
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastnobackup
      - alert: HoldfastBackupOld
        expr: max by (job) (holdfast_placement_backup_age_seconds) > 26 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The newest backup of {{ $labels.job }} is more than 26 hours old"
          description: "Writes of the last {{ $value | humanizeDuration }} are in no backup."
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastbackupold
      - alert: HoldfastContinuousBackupLagging
        expr: |
          max by (job) (holdfast_placement_backup_age_seconds) > 15 * 60
            and max by (job) (holdfast_placement_backup_continuous) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The continuous backup of {{ $labels.job }} is more than 15 minutes behind"
          description: "Writes of the last {{ $value | humanizeDuration }} are in no backup."
          runbook_url: http://localhost:8400/operations/runbook.html#holdfastcontinuousbackuplagging
