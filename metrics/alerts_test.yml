# Checks that each alert can fire and that none fires for a healthy cluster.
# Run with: promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: healthy
    interval: 1m
    input_series:
      - {series: 'peercache_table_digest_info{job="web", instance="a", digest="1"}', values: 1x60}
      - {series: 'peercache_table_digest_info{job="web", instance="b", digest="1"}', values: 1x60}
      - {series: 'peercache_shards{job="web", role="primary", state="syncing"}', values: 0x20 2048x3 0x37}
      - {series: 'peercache_clock_offset_seconds{job="web", peer="b"}', values: -0.02x60}
      - {series: 'peercache_peer_overloaded{job="web", peer="b", state="lagging"}', values: 1x60}
      - {series: 'peercache_peer_requests_total{job="web", peer="b", outcome="ok"}', values: 0+1000x60}
      - {series: 'peercache_peer_requests_total{job="web", peer="b", outcome="error"}', values: 0+1x60}
      - {series: 'peercache_loads_total{job="web", cache="users", outcome="ok"}', values: 0+1000x60}
      - {series: 'peercache_loads_total{job="web", cache="users", outcome="error"}', values: 0+1x60}
      - {series: 'peercache_evictions_total{job="web", cache="users"}', values: 0+600x60}
      - {series: 'peercache_entry_age_at_eviction_seconds_bucket{job="web", cache="users", le="60"}', values: 0+1x60}
      - {series: 'peercache_entry_age_at_eviction_seconds_bucket{job="web", cache="users", le="3600"}', values: 0+600x60}
      - {series: 'peercache_entry_age_at_eviction_seconds_bucket{job="web", cache="users", le="+Inf"}', values: 0+600x60}
      - {series: 'peercache_partial_writes_total{job="web"}', values: 3x60}
      - {series: 'peercache_lease_waits_total{job="web", cache="users"}', values: 0x56 40x3}
      - {series: 'peercache_stale_hits_total{job="web", cache="users"}', values: 0x56 40x3}
      - {series: 'peercache_value_errors_total{job="web", cache="users", reason="size"}', values: 0x56 40x3}
      - {series: 'peercache_tag_overflows_total{job="web"}', values: 0x20 1x39}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 1h, exp_samples: []}

  - name: all alerts firing
    interval: 1m
    input_series:
      - {series: 'peercache_table_digest_info{job="web", instance="a", digest="1"}', values: 1x1500}
      - {series: 'peercache_table_digest_info{job="web", instance="b", digest="2"}', values: 1x1500}
      - {series: 'peercache_shards{job="web", role="replica", state="syncing"}', values: 7x1500}
      - {series: 'peercache_clock_offset_seconds{job="web", peer="b"}', values: -0.64x1500}
      - {series: 'peercache_peer_overloaded{job="web", peer="b", state="stepped_aside"}', values: 1x1500}
      - {series: 'peercache_peer_requests_total{job="web", peer="b", outcome="ok"}', values: 0+100x1500}
      - {series: 'peercache_peer_requests_total{job="web", peer="b", outcome="error"}', values: 0+100x1500}
      - {series: 'peercache_loads_total{job="web", cache="users", outcome="ok"}', values: 0+100x1500}
      - {series: 'peercache_loads_total{job="web", cache="users", outcome="error"}', values: 0+100x1500}
      - {series: 'peercache_requests_total{job="web", cache="users", op="get", result="near"}', values: 0+90x1440 129600+50x60}
      - {series: 'peercache_requests_total{job="web", cache="users", op="get", result="load"}', values: 0+10x1440 14400+50x60}
      - {series: 'peercache_evictions_total{job="web", cache="users"}', values: 0+600x1500}
      - {series: 'peercache_early_evictions_total{job="web", cache="users"}', values: 0+600x1500}
      - {series: 'peercache_entry_age_at_eviction_seconds_bucket{job="web", cache="users", le="10"}', values: 0+600x1500}
      - {series: 'peercache_entry_age_at_eviction_seconds_bucket{job="web", cache="users", le="+Inf"}', values: 0+600x1500}
      - {series: 'peercache_partial_writes_total{job="web"}', values: 0+1x1500}
      - {series: 'peercache_lease_waits_total{job="web", cache="users"}', values: 0+1x1500}
      - {series: 'peercache_stale_hits_total{job="web", cache="users"}', values: 0+600x1500}
      - {series: 'peercache_value_errors_total{job="web", cache="users", reason="encode"}', values: 0+90x1500}
      - {series: 'peercache_tag_overflows_total{job="web"}', values: 0x1490 1x9}
      - {series: 'peercache_group_epoch{job="web", instance="a"}', values: 3x1500}
      - {series: 'peercache_group_lease{job="web", instance="a"}', values: 0x1500}
      - {series: 'peercache_group_epoch{job="idle", instance="a"}', values: 0x1500}
      - {series: 'peercache_group_lease{job="idle", instance="a"}', values: 0x1500}
    promql_expr_test:
      - expr: 'sum by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 25h
        exp_samples:
          - {labels: '{alertname="PeercachePartition"}', value: 1}
          - {labels: '{alertname="PeercacheUnderReplicated"}', value: 1}
          - {labels: '{alertname="PeercacheClockSkew"}', value: 1}
          - {labels: '{alertname="PeercacheMemberOverloaded"}', value: 1}
          - {labels: '{alertname="PeercacheMemberFails"}', value: 1}
          - {labels: '{alertname="PeercacheLoadsFail"}', value: 1}
          - {labels: '{alertname="PeercacheServingStale"}', value: 1}
          - {labels: '{alertname="PeercacheValueErrors"}', value: 1}
          - {labels: '{alertname="PeercacheTagOverflow"}', value: 1}
          - {labels: '{alertname="PeercacheHitRatioFell"}', value: 1}
          - {labels: '{alertname="PeercacheTooSmall"}', value: 1}
          - {labels: '{alertname="PeercacheEarlyEvictions"}', value: 1}
          - {labels: '{alertname="PeercacheNoLease"}', value: 1}
          - {labels: '{alertname="PeercacheWritesPartial"}', value: 1}
          - {labels: '{alertname="PeercacheWritesDelayed"}', value: 1}
    alert_rule_test:
      - alertname: PeercacheClockSkew
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: web, peer: b, severity: warning}
            exp_annotations:
              summary: "web: clock on b differs from a peer's by 640ms"
              description: Versions follow the median clock, but absolute expiry times and snapshots use the clock of each member. Check NTP.

  - name: stale values during a ten-minute outage
    interval: 1m
    input_series:
      - {series: 'peercache_stale_hits_total{job="web", cache="users"}', values: 0+600x10 6000x10}
    alert_rule_test:
      - alertname: PeercacheServingStale
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: web, cache: users, severity: warning}
            exp_annotations:
              summary: "web: cache users is serving 10 stale values per second"
              description: Loads are failing or slow, so reads return values past their TTL. Reads will fail once the values are older than StaleIfError allows. Check the loader's backend, and the log for the loader's error.
      - {alertname: PeercacheServingStale, eval_time: 13m, exp_alerts: []}
