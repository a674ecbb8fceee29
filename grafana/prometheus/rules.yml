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
      # The last role that each process reported. A process that is down keeps its role for as long
      # as it remains a scrape target. The one-hour lookback covers Prometheus downtime.
      - record: instance_role:holdfast_build_info:last
        expr: |
          group by (job, instance, role) (holdfast_build_info)
            or on (job, instance) (
              last_over_time(instance_role:holdfast_build_info:last[1h])
                and on (job, instance) up{job=~"holdfast.*"}
            )
      # Only the placement leader reports these gauges; the other members report NaN.
      - record: job_state:holdfast_placement_stores:max
        expr: max by (job, state) (holdfast_placement_stores)
      - record: job_health:holdfast_placement_ranges:max
        expr: max by (job, health) (holdfast_placement_ranges)
      - record: job_store:holdfast_placement_heartbeat_age_seconds:max
        expr: max by (job, store) (holdfast_placement_heartbeat_age_seconds)
