# Alerting rules for Prometheus. The scrape job must be named atoll.
groups:
  - name: atoll
    rules:
      - alert: AtollNodeDown
        expr: up{job="atoll"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not respond"
          description: Start it, or add a new node and remove this one.
      - alert: AtollNodeNotReady
        expr: atoll_ready == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} runs, but can't serve clients"
          description: Its route /ready gives the reason. Run atoll doctor.
      - alert: AtollLinkDown
        expr: atoll_peer_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no link to node {{ $labels.peer }}"
          description: If both nodes run, check the firewall between their peer ports.
      - alert: AtollUnhealthy
        expr: max by (check) (atoll_health_problems{level="bad"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The check {{ $labels.check }} finds availability or redundancy reduced"
          description: Run atoll doctor, which names the nodes and shards.
      - alert: AtollAtRisk
        expr: max by (check) (atoll_health_problems{level="warn",check!~"unreplicated|catch-up|queues"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The check {{ $labels.check }} finds a risk, such as too few replicas"
          description: Run atoll doctor, which names the nodes and shards.
      - alert: AtollShardWithoutLeader
        expr: atoll_replicas_without_leader > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has replicas without a leader"
          description: Run atoll doctor. A majority of each shard must be up and connected.
      - alert: AtollReplicaQuarantined
        expr: atoll_replicas_quarantined > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has a quarantined replica"
          description: The node's log names the cause.
      - alert: AtollReplicaBehind
        expr: atoll_follower_lag_entries > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a follower that is {{ $value }} entries behind"
          description: atoll doctor names the follower. Check its disk and network.
      - alert: AtollDiskLow
        expr: atoll_disk_free_bytes < 2 * 1024^3 or atoll_disk_free_bytes < atoll_engine_disk_bytes / 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of disk space left"
          description: Add space or delete data. A full node refuses writes.
      - alert: AtollDiskHangs
        expr: atoll_node_fault{fault="hanging_disk"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} does not complete writes"
          description: Other nodes have taken its shards over. Repair the disk, or drain the node.
      - alert: AtollNodeGivesWay
        expr: atoll_node_fault{fault!="hanging_disk"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has the fault {{ $labels.fault }}"
          description: The node's log and atoll events describe it. Check its disk, clock and clients.
      - alert: AtollFsyncSlow
        expr: histogram_quantile(0.99, rate(atoll_stage_fsync_seconds_bucket[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value | humanizeDuration }} for an fsync (p99)"
          description: Give the data folder a faster disk, or one of its own.
      - alert: AtollLogCorrupted
        expr: atoll_raft_log_corruptions_total > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} found a damaged log"
          description: The replica is rebuilt from the others. Replace the disk.
      - alert: AtollDataDamaged
        expr: max(atoll_scrub_damaged) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The scrub found damage that it could not repair
          description: atoll doctor names it and the reason.
      - alert: AtollDataRepaired
        expr: max(atoll_scrub_repaired) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The scrub repaired a damaged file or replica
          description: atoll doctor names the node. Test its disk and memory.
      - alert: AtollScrubIncomplete
        expr: min(atoll_scrub_age_seconds) > 7 * 86400 or max(atoll_scrub_unchecked) > 0
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: The scrub has not read all data recently
          description: Run atoll cluster check. A large cluster may need a higher scrub_rate.
      - alert: AtollBackupLate
        expr: max by (schedule) (atoll_backup_age_seconds - 2 * atoll_backup_interval_seconds) > 600
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "The schedule {{ $labels.schedule }} has no recent backup"
          description: atoll doctor shows the age of the last good backup, and the last error.
      - alert: AtollBackupIncomplete
        expr: max by (schedule, keyspace) (atoll_backup_keyspace_missing) > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "The schedule {{ $labels.schedule }} does not save {{ $labels.keyspace }}"
          description: atoll doctor gives the reason. The other keyspaces are saved.
      - alert: AtollQueueStalled
        expr: max by (keyspace, stream) (atoll_stream_stalled_seconds) > 900
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The stream {{ $labels.stream }} of {{ $labels.keyspace }} has jobs, but a consumer finishes none"
          description: atoll doctor names the consumer. Check that its workers run and do not hang.
      - alert: AtollQueueBehind
        expr: max by (keyspace, stream, consumer) (atoll_stream_oldest_due_seconds unless atoll_stream_paused == 1) > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A job of {{ $labels.stream }} in {{ $labels.keyspace }} has waited for {{ $labels.consumer }} for over an hour"
          description: The workers do not keep up. Add workers, or raise their concurrency or the consumer's limits.
      - alert: AtollJobRunsLong
        expr: max by (keyspace, stream, consumer) (atoll_stream_oldest_held_seconds) > 3600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A job of {{ $labels.stream }} in {{ $labels.keyspace }} has run for over an hour"
          description: atoll stream jobs --state in_progress shows it. If it hangs, run atoll stream cancel --force.
      - alert: AtollDeadLettersGrow
        expr: max by (keyspace, stream) (atoll_stream_dead_letters) > min by (keyspace, stream) (min_over_time(atoll_stream_dead_letters[1h]))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The stream {{ $labels.stream }} of {{ $labels.keyspace }} has new dead letters"
          description: Correct the worker, then run atoll stream redrive.
      - alert: AtollScheduleBlocked
        expr: max by (keyspace, stream) (atoll_stream_schedules_blocked) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The stream {{ $labels.stream }} of {{ $labels.keyspace }} has a schedule that can't publish"
          description: atoll stream info names the stream, disk or quota that is full.
      - alert: AtollScheduleSkips
        expr: max by (keyspace, stream) (increase(atoll_stream_schedule_skips[1h])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The stream {{ $labels.stream }} of {{ $labels.keyspace }} has a schedule that skips times"
          description: atoll doctor names the schedule. Its last job is not finished, or it has had an outage.
      - alert: AtollRequestsRejected
        expr: rate(atoll_requests_rejected_total[5m]) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects requests"
          description: The node is overloaded. Reduce the load or add nodes.
      - alert: AtollCertificateExpires
        expr: atoll_tls_expires_seconds < 30 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a certificate that expires in {{ $value | humanizeDuration }}"
          description: Renew it with atoll certs create and copy it to tls_dir.
