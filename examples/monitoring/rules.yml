groups:
  - name: collect
    rules:
      - alert: NodeTakesNoWork
        expr: up{job="collect"} == 0 or collect_ready == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} takes no work. Run `collect doctor`."

      - alert: NodeDead
        expr: max(collect_members{state="dead"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A node is dead. `collect cluster` names it."

      - alert: CopiesMissing
        expr: max(collect_slots_without_enough_copies) > 0
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: "Tasks have too few copies. Start the missing nodes."

      - alert: DiskNearlyFull
        expr: collect_disk_free_bytes < 1e9
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has less than 1 GB free. Free some space."

      - alert: NodeOverloaded
        expr: avg_over_time(collect_event_loop_lag_seconds[5m]) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} answers late. Lower resources.concurrency, or add a node."

      - alert: ReplicationSlow
        expr: collect_replication_lag_seconds > 2
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Writes of {{ $labels.instance }} reach other nodes late. Check disks and network."

      - alert: RunsFail
        expr: sum by (tenant) (increase(collect_runs_total{state="failed"}[15m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "Runs of {{ $labels.tenant }} fail. Run `collect list --last-run failed`."

      - alert: RecordsSetAside
        expr: sum by (tenant) (rate(collect_records_dead_total[15m])) > 0.01 * sum by (tenant) (rate(collect_records_read_total[15m]))
        labels: { severity: warning }
        annotations:
          summary: "Over 1 % of the rows of {{ $labels.tenant }} are set aside. Run `collect task errors TASK`."

      - alert: BacklogStands
        expr: sum(collect_tasks{state="pending"}) > 0 and sum(increase(collect_runs_total[15m])) == 0
        for: 1h
        labels: { severity: critical }
        annotations:
          summary: "Tasks wait, and no run ends. Run `collect why TASK`."

      - alert: BacklogOld
        expr: max by (tenant) (collect_backlog_age_seconds) > 6 * 3600
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A task of {{ $labels.tenant }} has been due for over six hours. Run `collect why TASK`."

      - alert: AttemptsFail
        expr: sum by (tenant, side, code) (rate(collect_failed_attempts_total[5m])) > on (tenant) group_left sum by (tenant) (rate(collect_runs_total{state="succeeded"}[5m]))
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Most attempts of {{ $labels.tenant }} fail: {{ $labels.side }} {{ $labels.code }}. Run `collect top`."

      # The two health checks answer 503 to report a state.
      - alert: ApiFails
        expr: sum by (instance) (rate(collect_api_requests_total{status=~"5..",route!~"GET /(readyz|v1/health)"}[5m])) > 0.05 * sum by (instance) (rate(collect_api_requests_total[5m]))
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Over 5 % of the requests to {{ $labels.instance }} fail. Run `collect doctor`."

      - alert: SubmitsSlow
        expr: histogram_quantile(0.9, sum by (instance, le) (rate(collect_api_request_duration_seconds_bucket{route="POST /v1/tasks"}[5m]))) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Submits to {{ $labels.instance }} take over a second. Check disks and network."

      - alert: QuotaNearlyUsed
        expr: max by (tenant) (collect_quota_used_ratio) > 0.9
        labels: { severity: warning }
        annotations:
          summary: "The tenant {{ $labels.tenant }} has used over 90 % of a quota. Run `collect tenant list`."

      - alert: SitesOffline
        expr: count by (tenant) (max by (tenant, site) (collect_site_online) == 0)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} sites are offline. Run `collect sites list --state offline`."

      - alert: SiteBufferNearlyFull
        expr: max by (site) (collect_site_buffer_used_bytes) > 0.8 * max by (site) (collect_site_buffer_limit_bytes)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The buffer of {{ $labels.site }} is over 80 % full. Run `collect sites show {{ $labels.site }}`."

      - alert: SitesFail
        expr: count by (tenant) (max by (tenant, site) (collect_site_errors) > 0)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} sites fail to collect or to deliver. Run `collect sites list --problems`."
