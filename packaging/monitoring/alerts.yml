# Alerts for Prometheus. Times are long enough for a restart or an update; `marmot status` on the node says more.
groups:
  - name: marmot
    rules:
      - alert: MarmotDown
        expr: up{job="marmot"} == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Marmot does not answer on {{ $labels.instance }}"
          description: "The application goes on writing, and no other node gets it."

      - alert: MarmotNotReady
        expr: marmot_ready == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not replicate"
          description: "Its broker is away, or something waits for you: `marmot status` names it, and so does /readyz."

      - alert: MarmotNodeAway
        expr: max by (node) (marmot_node_up) == 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} is away from its cluster"
          description: "If it never comes back, `marmot forget` ends the waiting for it."

      - alert: MarmotBehind
        expr: max by (node) (marmot_node_behind_seconds) > 300 and on (node) max by (node) (marmot_node_up) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} is {{ $value | humanizeDuration }} behind"
          description: "It applies less than the other nodes write, or something holds its database's lock."

      - alert: MarmotUnpublished
        expr: marmot_pending_seconds > 300
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Changes of {{ $labels.instance }} are on no other node for {{ $value | humanizeDuration }}"
          description: "They are lost if its disk is lost now."

      - alert: MarmotTableWaits
        expr: marmot_parked_seconds > 900
        labels: { severity: warning }
        annotations:
          summary: "The table {{ $labels.table }} waits for a migration on {{ $labels.instance }}"
          description: "Other nodes have another schema: run the same migration here."

      # A full stream alone is as it should be: its oldest messages make place for new ones.
      - alert: MarmotStreamOverruns
        expr: >-
          max(marmot_stream_bytes / marmot_stream_limit_bytes) > 0.9
          and max(marmot_node_behind_seconds) > 1800
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A node is behind, and the stream drops its oldest messages"
          description: "Once a message that the node needs is gone, it must copy the whole database from another one."

      - alert: MarmotLocked
        expr: rate(marmot_lock_wait_seconds_total[5m]) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Another process holds the database's lock most of the time on {{ $labels.instance }}"
          description: "Look for a transaction that stays open."

      - alert: MarmotConflicts
        expr: delta(marmot_conflicts[1h]) > 100
        labels: { severity: info }
        annotations:
          summary: "Nodes overwrite each other's rows ({{ $value }} in an hour)"
          description: "`marmot conflicts` lists them, and writes back what lost."

      - alert: MarmotStoreUnreachable
        expr: marmot_store_up == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot read its backup store"
          description: "Check the store's credentials, address and disk."

      # Includes a store that is full, read-only or used by another copy of the cluster.
      - alert: MarmotNodeProblem
        expr: marmot_problems{subject="node"} > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has a persistent problem, such as a failing backup"
          description: "`marmot status` shows the cause."

      # No snapshot is taken while no row changes. The timestamp is 0 if no snapshot is known.
      - alert: MarmotNoSnapshot
        expr: >-
          time() - max(marmot_last_snapshot_timestamp_seconds) > 4 * 3600
          and sum(increase(marmot_rows_out_total[3h])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "No snapshot from the last 4 hours is known"
          description: "`marmot status` says why no snapshot can be stored."
