# Recording rules for frequently used queries, named level:metric:operation. Each cluster is scraped
# by one job whose name starts with "holdfast".
groups:
  - name: holdfast-recordings
    interval: 15s
    rules:
      - record: job_op:holdfast_router_requests:rate5m
        expr: sum by (job, op) (rate(holdfast_router_requests_total[5m]))
      - record: job:holdfast_router_errors:ratio_rate5m
        expr: |
          sum by (job) (rate(holdfast_router_requests_total{op!="other",code=~"5.."}[5m]))
            / sum by (job) (rate(holdfast_router_requests_total{op!="other"}[5m]))
      - record: job_op:holdfast_router_request_duration_seconds:p99_5m
        expr: |
          histogram_quantile(0.99, sum by (job, op, le) (
            rate(holdfast_router_request_duration_seconds_bucket{outcome="ok"}[5m])
          ))
      - record: instance:holdfast_wal_fsync_seconds:p99_5m
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (
            rate(holdfast_wal_fsync_seconds_bucket[5m])
          ))
      - record: instance:holdfast_raft_log_append_seconds:p99_5m
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (
            rate(holdfast_raft_log_append_seconds_bucket[5m])
          ))
      - record: instance:holdfast_raft_apply_seconds:p99_5m
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (
            rate(holdfast_raft_apply_seconds_bucket[5m])
          ))
      - record: instance:holdfast_store_available:ratio
        expr: |
          holdfast_store_capacity_bytes{kind="available"}
            / ignoring (kind) (holdfast_store_capacity_bytes{kind="total"} > 0)
      # One series per target, with the name and role of its process. A process that is down keeps
      # them while it remains a target, and the one-hour lookback covers Prometheus downtime. The
      # address stands in for a missing or default name.
      - record: instance:holdfast_process:info
        expr: |
          group by (job, instance, name, role) (
            holdfast_build_info{name!~"|router"}
              or on (job, instance)
                label_replace(holdfast_build_info, "name", "$1", "instance", "(.*)")
              or on (job, instance) (
                instance:holdfast_process:info
                  or on (job, instance) topk by (job, instance) (
                    1, last_over_time(instance:holdfast_process:info{role!=""}[1h])
                  )
              ) and on (job, instance) up
              or on (job, instance)
                label_replace(up{job=~"holdfast.*"}, "name", "$1", "instance", "(.*)")
          )
      # Processes that Prometheus cannot scrape, or whose store sends no heartbeats.
      - record: name:holdfast_process:down
        expr: |
          group by (job, name) (
            instance:holdfast_process:info and on (job, instance) up == 0
              or label_replace(
                holdfast_placement_heartbeat_age_seconds > 15, "name", "$1", "store", "(.*)"
              )
          )
      # Only the placement leader reports these gauges; the other members report NaN.
      - record: job_state:holdfast_placement_stores:max
        expr: max by (job, state) (holdfast_placement_stores)
      - record: job_health:holdfast_placement_ranges:max
        expr: max by (job, health) (holdfast_placement_ranges)
      # Ranges that lack a replica although enough stores are up. Other alerts cover missing stores.
      - record: job:holdfast_placement_ranges:repairable
        expr: |
          sum by (job) (job_health:holdfast_placement_ranges:max{health=~"under|down_replica"})
            unless on (job) job_state:holdfast_placement_stores:max{state="up"}
              < on (job) max by (job) (holdfast_placement_replication_factor)
