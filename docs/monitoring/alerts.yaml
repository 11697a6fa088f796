# Alerts for sqlalchemy-brooq, to be loaded by Prometheus (rule_files). The thresholds are a starting point;
# tune them for your workload.
groups:
  - name: sqlalchemy-brooq
    rules:
      - alert: BrooqNoWorkers
        expr: absent(brooq_workers) or sum by (queue) (brooq_workers) == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: No worker is running, or Prometheus reaches none.
          description: No job runs. Start a worker, see whether it waits for the database, or check the scrape targets.

      # A worker reports the lateness of schedules, even without any, for as long as its database responds.
      - alert: BrooqNoDatabase
        expr: sum by (queue) (brooq_workers) > 0 unless count by (queue) (brooq_schedule_lateness_seconds)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Workers are running, but none of them reaches the database.
          description: No job runs, and the alerts about waiting jobs cannot fire. The workers' logs have the error.

      - alert: BrooqBacklogUnknown
        expr: count by (queue) (brooq_jobs) unless count by (queue) (brooq_ready_oldest_age_seconds)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The query for the oldest ready job times out, so BrooqJobsWaitTooLong cannot fire.
          description: The database is overloaded, or the table has many dead rows. Run brooq-worker check.

      # A paused topic reports an age of 0.
      - alert: BrooqJobsWaitTooLong
        expr: max by (queue, topic) (brooq_ready_oldest_age_seconds) > 300
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: 'A job of {{ $labels.topic }} has been ready for {{ $value | humanizeDuration }}.'
          description: There are too few workers, all slots are occupied, or the topic is on hold or has no worker.

      - alert: BrooqSchedulesLate
        expr: max by (queue, topic) (brooq_schedule_lateness_seconds) > 120
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'A schedule of {{ $labels.topic }} is {{ $value | humanizeDuration }} late.'
          description: A transaction keeps its row locked, or workers fail to fire it. Run brooq-worker schedules.

      - alert: BrooqJobsDied
        expr: sum by (topic) (increase(brooq_settle_total{outcome="dead"}[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: 'Jobs of {{ $labels.topic }} are dead.'
          description: The column last_error has the reason. Fix the cause, then replay the jobs.

      - alert: BrooqMostAttemptsFail
        expr: |
          sum by (topic) (rate(brooq_settle_total{outcome=~"failed|dead"}[15m]))
            / sum by (topic) (rate(brooq_settle_total[15m]) or rate(brooq_requeued_total{reason="batch"}[15m])) > 0.5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanizePercentage }} of the attempts of {{ $labels.topic }} fail.'
          description: Something that the handler needs is probably down. The jobs become dead after their last attempt.

      - alert: BrooqLeasesExpire
        expr: sum by (topic) (increase(brooq_requeued_total{reason="lease_expired"}[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: 'Leases of {{ $labels.topic }} jobs have expired.'
          description: A worker was killed, ran out of memory, or lost the database. Its jobs were requeued.

      - alert: BrooqHandlersHang
        expr: sum by (topic) (increase(brooq_hung_workers_total[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: 'Handlers of {{ $labels.topic }} ignore their interruption.'
          description: Each of them occupies a slot until it ends or its process is replaced. Add timeouts to the calls in the handler.

      - alert: BrooqProcessesCrash
        expr: increase(brooq_process_restarts_total[15m]) > 2.5
        labels:
          severity: warning
        annotations:
          summary: 'The processes of worker {{ $labels.instance }} keep crashing.'
          description: The supervisor replaces them, so the container does not restart. The worker's log has the cause.

      - alert: BrooqSlotsFull
        expr: sum by (queue) (brooq_worker_busy) / sum by (queue) (brooq_workers) > 0.95
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: All slots of all workers have been occupied for 15 minutes.
          description: There are too many jobs for the workers, or handlers have become slower.

      - alert: BrooqUnhealthy
        expr: |
          sum by (instance) (increase(brooq_http_requests_total{path="/healthz",code="503"}[5m])) > 0
            or sum by (instance) (brooq_workers > 0 unless on (instance, queue) brooq_schedule_lateness_seconds)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'The worker at {{ $labels.instance }} is not healthy.'
          description: Its /healthz names the failing service and says whether the database is the reason.
