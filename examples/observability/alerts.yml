# Alerts for services that lock with redlatch. The times are for a TTL of 30 seconds.
groups:
  - name: redlatch
    rules:
      # A series that is new has no increase, and the first loss makes one: hence the second half.
      - alert: RedlatchLockLost
        expr: |
          increase(redlatch_losses_total{reason!="closed"}[5m]) > 0
            or (redlatch_losses_total{reason!="closed"} unless redlatch_losses_total offset 5m)
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has lost a lock under its work: {{ $labels.reason }} {{ $labels.label }}"
          description: "A lock with max_hold ends so on purpose. Otherwise check that the resource refuses old fencing tokens, and look for outages, blocked runtimes and paused machines."

      - alert: RedlatchUnavailable
        expr: sum by (job) (rate(redlatch_acquire_seconds_count{outcome="unavailable"}[5m])) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} cannot acquire locks: too few nodes answer"
          description: "`redlatch doctor` tells which nodes are failing, and why."

      # Elections have a TTL of 15 seconds, unless you choose another: give them a `label`, leave it out here, and copy this
      # rule for them with 5 seconds.
      - alert: RedlatchRenewalsLate
        expr: |
          sum by (job, label) (rate(redlatch_renewal_margin_seconds_sum[5m]))
            / sum by (job, label) (rate(redlatch_renewal_margin_seconds_count[5m])) < 10
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} renews its locks late: {{ $labels.label }}"
          description: "A renewal should leave about two thirds of the TTL. A third or less is left: nodes are slow, or something blocks the runtime."

      - alert: RedlatchReleasesFail
        expr: sum by (job) (rate(redlatch_release_failures_total[5m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} cannot release its locks in time"
          description: "Those who wait for these locks may wait until the TTL is over."

      - alert: RedlatchNodeFails
        expr: sum by (node) (rate(redlatch_node_failures_total[5m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.node }} fails commands"
          description: "Locks go on while a majority of the nodes answers. Repair it before another one fails."
