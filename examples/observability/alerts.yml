# Alerts for services that lock with redlatch. The times are for a TTL of 30 seconds.
groups:
  - name: redlatch
    rules:
      # The first failure of a process creates its series, which has no increase. So this rule, RedlatchUnavailable and
      # RedlatchReleasesFail also match a series that is new: it had no sample for an hour, or was missing from a successful
      # scrape, as after a restart. A failure during a gap in the scrapes can be missed, so alert on `up == 0` too.
      # `offset 1m` prevents a false alarm while `up` is one sample ahead, and `max by` allows a relabelled target.
      - alert: RedlatchLockLost
        expr: |
          increase(redlatch_losses_total{reason!="closed"}[5m]) > 0
            or (redlatch_losses_total{reason!="closed"} unless last_over_time(redlatch_losses_total[1h] offset 5m))
            or (redlatch_losses_total{reason!="closed"} and count_over_time(redlatch_losses_total[5m] offset 1m)
              < on (job, instance) group_left max by (job, instance) (sum_over_time(up[5m] offset 1m)))
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has lost a lock under its work: {{ $labels.reason }} {{ $labels.label }}"
          description: "max_hold and progress_timeout end a lock on purpose. Otherwise check that the resource refuses old fencing tokens, and look for outages and paused machines."

      - alert: RedlatchUnavailable
        expr: |
          sum by (job) (
            increase(redlatch_acquire_seconds_count{outcome="unavailable"}[5m]) > 0
              or (redlatch_acquire_seconds_count{outcome="unavailable"} unless last_over_time(redlatch_acquire_seconds_count[1h] offset 5m))
              or (redlatch_acquire_seconds_count{outcome="unavailable"} and count_over_time(redlatch_acquire_seconds_count[5m] offset 1m)
                < on (job, instance) group_left max by (job, instance) (sum_over_time(up[5m] offset 1m)))
          ) > 0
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
        expr: |
          sum by (job) (
            increase(redlatch_release_failures_total[5m]) > 0
              or (redlatch_release_failures_total unless last_over_time(redlatch_release_failures_total[1h] offset 5m))
              or (redlatch_release_failures_total and count_over_time(redlatch_release_failures_total[5m] offset 1m)
                < on (job, instance) group_left max by (job, instance) (sum_over_time(up[5m] offset 1m)))
          ) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} cannot release its locks in time"
          description: "Those who wait for these locks may wait until the TTL is over."

      # Only a command to the node can fail. A service that locks less often than every 5 minutes should call `manager.ping()`
      # once a minute, or this rule does not fire for a dead node.
      - alert: RedlatchNodeFails
        expr: sum by (node) (rate(redlatch_node_failures_total[5m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.node }} fails commands"
          description: "Locks go on while a majority of the nodes answers. Repair it before another one fails."
