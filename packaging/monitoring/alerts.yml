# Prometheus alerting rules. The durations allow for a restart or upgrade. Run `marmot status` on a node for details.
groups:
  - name: marmot
    rules:
      - alert: MarmotSiteFailing
        expr: marmot_site_failing == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The proxy is rejecting requests on {{ $labels.instance }}"
          description: "The application is down or hung, or most reads or writes fail. `marmot status` shows the cause."

      - alert: MarmotDown
        expr: up{job="marmot"} == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Marmot is not responding on {{ $labels.instance }}"
          description: "The application can still write, but its changes are not replicated while Marmot is down."

      - alert: MarmotNotReady
        expr: marmot_ready == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is not replicating"
          description: "The broker is unreachable or a problem requires operator action. See `marmot status` or /readyz."

      - alert: MarmotBacklogStalled
        expr: marmot_backlog_stalled == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is connected, but its backlog does not advance"
          description: "The link may drop out too often to carry one message, or the database may be locked."

      # Covers the nodes that are not scraped. The last faults of an offline device still count.
      - alert: MarmotNodeFault
        expr: >-
          max by (node, code) (marmot_node_fault{severity="error"})
          and on (node) (marmot_node_up == 1 or marmot_node_may_be_offline == 1)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} reports {{ $labels.code }}"
          description: "`marmot nodes` shows the cause and the remedy on any node."

      # A node with --broker never may be offline for half of the retention.
      - alert: MarmotNodeAway
        expr: max by (node) (marmot_node_up) == 0 unless on (node) marmot_node_may_be_offline == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} is offline"
          description: "Restart the node. If it is permanently lost, remove it with `marmot forget`."

      - alert: MarmotBehind
        expr: max by (node) (marmot_node_behind_seconds) > 300 and on (node) max by (node) (marmot_node_up) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} is {{ $value | humanizeDuration }} behind"
          description: "The node applies changes more slowly than other nodes write them, or its database is locked."

      - alert: MarmotUnpublished
        expr: marmot_pending_seconds > 300
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has had unpublished changes for {{ $value | humanizeDuration }}"
          description: "These changes exist only on this node and will be lost if its disk fails."

      - alert: MarmotTableWaits
        expr: marmot_parked_seconds > 900
        labels: { severity: warning }
        annotations:
          summary: "Table {{ $labels.table }} is waiting for a migration on {{ $labels.instance }}"
          description: "The table has a different schema on other nodes. Run the same migration on this node."

      # A full stream is normal, since it discards its oldest messages. It only matters if a node is also behind.
      - alert: MarmotStreamOverruns
        expr: >-
          max(marmot_stream_bytes / marmot_stream_limit_bytes) > 0.9
          and max(marmot_node_behind_seconds unless marmot_node_may_be_offline > marmot_node_up) > 1800
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A node is behind and a stream is near its size limit"
          description: "If the stream discards a message that the node needs, the node must resync the whole database."

      - alert: MarmotLocked
        expr: rate(marmot_lock_wait_seconds_total[5m]) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Another process holds the database lock most of the time on {{ $labels.instance }}"
          description: "Check for a long-running transaction."

      # A full log stops growing, and drops a conflict for each new one.
      - alert: MarmotConflicts
        expr: delta(marmot_conflicts[1h]) + increase(marmot_conflicts_dropped_total[1h]) > 100
        labels: { severity: info }
        annotations:
          summary: "Nodes are overwriting each other's rows ({{ $value }} conflicts in the last hour)"
          description: "Use `marmot conflicts` to list the conflicts and restore overwritten values."

      # All nodes report the same lost records, differing rows and orphans, so the alert fires once for each kind.
      - alert: MarmotDataAtRisk
        expr: max by (kind) (marmot_doctor_errors{kind!="site_failing"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Data has been lost or is at risk: {{ $labels.kind }}"
          description: "Run `marmot doctor` on a node for the affected tables and the remedy."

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

      # The time also advances while nothing is written. It is 0 before the first snapshot.
      - alert: MarmotBackupBehind
        expr: time() - max by (database) (marmot_backup_restorable_timestamp_seconds) > 300
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "The backup has not advanced for 15 minutes"
          description: "Run `marmot status` on the nodes that have --store to see the cause."

      # Snapshots are at least daily while rows change. The timestamp is 0 if no snapshot is known. A backup that has
      # stopped shows much sooner, as the doctor's error backup_stale.
      - alert: MarmotNoSnapshot
        expr: >-
          time() - max(marmot_last_snapshot_timestamp_seconds) > 28 * 3600
          and sum(increase(marmot_rows_out_total[3h])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "No snapshot from the last 28 hours is known"
          description: "Run `marmot status` to see why snapshots are failing."
