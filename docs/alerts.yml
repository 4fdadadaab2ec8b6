# Alert rules for Prometheus. The thresholds are a beginning; the queue's lag is the one that users feel.
groups:
  - name: batchq
    rules:
      - alert: BatchqQueueLags
        expr: max by (queue) (batchq_queue_lag_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The oldest pending job of {{ $labels.queue }} waits for {{ $value | humanizeDuration }}"
          description: "More workers, or a handler that hangs: batchq top"
      - alert: BatchqJobsDie
        expr: max by (queue) (increase(batchq_queue_events_total{event="dead"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Jobs of {{ $labels.queue }} died"
          description: "Which, and of what: batchq dead --since 15m"
      - alert: BatchqManyRetries
        expr: >
          max by (queue) (rate(batchq_queue_events_total{event="retried"}[10m]))
          > 0.5 * max by (queue) (rate(batchq_queue_events_total{event="completed"}[10m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than a third of the attempts of {{ $labels.queue }} fail"
          description: "With what: batchq dead --retrying"
      - alert: BatchqWorkersCrash
        expr: max by (queue) (increase(batchq_queue_events_total{event="crashed"}[15m])) > 3
        labels: {severity: critical}
        annotations:
          summary: "Handlers of {{ $labels.queue }} take their workers down"
      - alert: BatchqStoreAway
        expr: batchq_store_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The pool at {{ $labels.instance }} can't reach its store"
          description: "Producers spool to disk meanwhile: batchq spool status"
      - alert: BatchqSpoolWaits
        expr: batchq_spool{what="jobs"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} jobs wait in the spool of {{ $labels.instance }}"
          description: "batchq doctor says whether anybody forwards them"
      - alert: BatchqSpoolBad
        expr: batchq_spool{what="bad"} > 0
        labels: {severity: warning}
        annotations:
          summary: "Files were moved aside in the spool of {{ $labels.instance }}"
          description: "batchq spool status shows why"
      - alert: BatchqWorkersMissing
        expr: sum by (instance) (batchq_workers) < sum by (instance) (batchq_workers_wanted)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The pool at {{ $labels.instance }} has fewer workers than it is to have"
      - alert: BatchqQueuePaused
        expr: max by (queue) (batchq_queue_paused) == 1
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.queue }} is paused for an hour: batchq resume {{ $labels.queue }}"
