# Alert rules for Prometheus on the metrics of docs/operations/metrics.md. Durations suit the default election timeouts.
# The labels job, namespace and cluster tell clusters apart: give the targets of each cluster their own value of one.
# `increase` misses what a series has counted before its first sample, as in a new pod. So the rules for events that may
# happen only once also fire for a series that is new and above 0.
# alerts_test.yaml has their tests.
groups:
  - name: conveyor-raft
    rules:
      - alert: ConveyorRaftNoLeader
        # A cluster without any node has no series, so it is remembered for an hour.
        expr: >-
          (sum by (job, namespace, cluster) (conveyor_raft_is_leader)
          or 0 * max by (job, namespace, cluster) (last_over_time(conveyor_raft_is_leader[1h]))) < 1
          or absent_over_time(conveyor_raft_is_leader[1h])
        for: 30s
        labels:
          severity: page
        annotations:
          summary: The cluster has no leader and accepts no writes.
          description: Check that a majority of the nodes is running and that they reach each other over UDP.
      - alert: ConveyorRaftNodeDown
        # A failed replica ends its process within seconds, mostly before a scrape.
        # A restarted pod has a new address, and so new series: nodes are compared without `instance` and `pod`.
        expr: >-
          max by (job, namespace, cluster, node) (last_over_time(conveyor_raft_term[15m]))
          unless on (job, namespace, cluster, node) conveyor_raft_term
        for: 1m
        labels:
          severity: page
        annotations:
          summary: Node {{ $labels.node }} no longer reports metrics.
          description: Its log has the reason if its replica has failed. The cluster tolerates one failure less.
      - alert: ConveyorRaftReplicaFailed
        expr: conveyor_raft_failed == 1
        labels:
          severity: page
        annotations:
          summary: The replica or the state machine of node {{ $labels.node }} has failed.
          description: Its status has the reason. The cluster tolerates one failure less.
      - alert: ConveyorRaftLogTimeJumped
        expr: >-
          increase(conveyor_raft_log_time_jumps_total[1h]) > 0
          or (conveyor_raft_log_time_jumps_total > 0 unless last_over_time(conveyor_raft_log_time_jumps_total[1h] offset 1h))
          or abs(conveyor_raft_log_time_skew_seconds) > 3600
        labels:
          severity: warn
        annotations:
          summary: The clock of node {{ $labels.node }} and log time differ by more than an hour.
          description: Compare the clocks of the nodes, unless the cluster was down for that long.
      - alert: ConveyorRaftSessionsNearlyFull
        expr: max by (job, namespace, cluster) (conveyor_raft_sessions) > 90000
        for: 1m
        labels:
          severity: warn
        annotations:
          summary: More than 90,000 of the 100,000 possible sessions are open.
          description: Find the clients that end without closing theirs. A full table gives up only the sessions of pools.
      - alert: ConveyorRaftLeaderChanges
        expr: sum by (job, namespace, cluster) (increase(conveyor_raft_elections_won_total[15m])) > 5
        labels:
          severity: warn
        annotations:
          summary: The leader changes often.
          description: Check disk stalls and round trips. Members in different zones need longer timeouts.
      - alert: ConveyorRaftNodeSlow
        expr: avg_over_time(conveyor_raft_slow[2m]) > 0.5
        for: 1m
        labels:
          severity: warn
        annotations:
          summary: Node {{ $labels.node }} is slow, and holds up all commands while it leads.
          description: Its status has the cause. If it leads, run `conveyor-raft leave`, or set node.hand_over_when_slow.
      - alert: ConveyorRaftCommandsSlow
        # Every command passes the leader, so the alert names it. Raise the limit for distant members or long commands.
        expr: >-
          conveyor_raft_is_leader == 1 and on (job, namespace, cluster) histogram_quantile(0.9,
          sum by (job, namespace, cluster, le) (rate(conveyor_raft_propose_duration_seconds_bucket[2m]))) > 0.25
        for: 5m
        labels:
          severity: warn
        annotations:
          summary: One in ten commands takes longer than 250 ms while node {{ $labels.node }} leads.
          description: Check its links with `conveyor-raft status --links`. `conveyor-raft leave` tries another leader.
      - alert: ConveyorRaftDiskStalls
        expr: increase(conveyor_raft_disk_stalls_total[15m]) > 2
        labels:
          severity: warn
        annotations:
          summary: Writes to the disk of node {{ $labels.node }} take longer than an election timeout.
      - alert: ConveyorRaftSyncsSlow
        expr: >-
          histogram_quantile(0.99,
          sum by (job, namespace, cluster, node, le) (rate(conveyor_raft_log_sync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: warn
        annotations:
          summary: One in a hundred syncs of node {{ $labels.node }} takes longer than 100 ms.
          description: Every command waits for a sync. Check what else writes to the disk, and whether it has power-loss protection.
      - alert: ConveyorRaftDiskNearlyFull
        # Room for snapshots and for the log between two of them: see docs/operations/sizing.md.
        expr: conveyor_raft_log_disk_free_bytes < 0.15 * conveyor_raft_log_disk_size_bytes
        for: 2m
        labels:
          severity: warn
        annotations:
          summary: Less than 15 % of the disk of node {{ $labels.node }} is free.
          description: A node with a full disk accepts no commands. Check what else uses the disk.
      - alert: ConveyorRaftDiskFull
        expr: increase(conveyor_raft_log_disk_full_total[5m]) > 0
        labels:
          severity: page
        annotations:
          summary: The disk of node {{ $labels.node }} has no room for the log.
      - alert: ConveyorRaftOverloaded
        expr: sum by (job, namespace, cluster, node) (rate(conveyor_raft_proposals_total{outcome="overloaded"}[5m])) > 1
        for: 5m
        labels:
          severity: warn
        annotations:
          summary: Node {{ $labels.node }} refuses commands because a budget is exhausted.
          description: Check its queue, its uncommitted bytes and its disk, and the rate of commands.
      - alert: ConveyorRaftEdgeOverloaded
        expr: avg_over_time(conveyor_raft_grpc_overloaded[2m]) > 0.5
        for: 1m
        labels:
          severity: warn
        annotations:
          summary: Node {{ $labels.node }} gets more calls than it has processor time for, so calls wait.
          description: Find the busiest method in conveyor_raft_grpc_requests_total, and check the node's processor limit.
      - alert: ConveyorRaftStatesDiffer
        expr: >-
          increase(conveyor_raft_digest_mismatches_total[1h]) > 0
          or (conveyor_raft_digest_mismatches_total > 0
          unless last_over_time(conveyor_raft_digest_mismatches_total[1h] offset 1h))
        labels:
          severity: page
        annotations:
          summary: The states of members differ, as detected by node {{ $labels.node }}.
          description: Make a backup of every member that serves. The log has the index, and the status says what to do.
      - alert: ConveyorRaftFollowerBehind
        expr: conveyor_raft_lag_seconds > 5
        for: 1m
        labels:
          severity: warn
        annotations:
          summary: Node {{ $labels.node }} lags by {{ $value | printf "%.0f" }} s.
          description: Check its link, its disk and its processor. If all nodes lag, the state machine is too slow for the load.
      - alert: ConveyorRaftFollowerStalled
        # Unlike ConveyorRaftNodeDown, this lasts until the member returns or is removed, also without writes.
        expr: conveyor_raft_peer_stalled_seconds > 60
        labels:
          severity: page
        annotations:
          summary: Node {{ $labels.peer }} is silent, or lacks entries and receives none.
          description: Check that it runs, then its disk and its connections. The cluster tolerates one failure less.
      - alert: ConveyorRaftSnapshotsFail
        expr: increase(conveyor_raft_snapshots_failed_total[1h]) > 0
        labels:
          severity: warn
        annotations:
          summary: Node {{ $labels.node }} cannot write snapshots, so its log grows.
      - alert: ConveyorRaftSnapshotUnreadable
        expr: conveyor_raft_snapshot_unreadable > 0
        labels:
          severity: warn
        annotations:
          summary: Node {{ $labels.node }} cannot read its snapshots back at the field "{{ $labels.field }}", so its log grows.
          description: Correct the state's type before the disk is full. The node's status has the error.
      - alert: ConveyorRaftBackupsFail
        expr: increase(conveyor_raft_backup_failures_total[1h]) > 0
        labels:
          severity: warn
        annotations:
          summary: Node {{ $labels.node }} failed to make an automatic backup.
          description: Its log has the reason. It tries again every ten seconds.
      - alert: ConveyorRaftBackupsLate
        expr: time() - (conveyor_raft_backup_due_timestamp_seconds > 0) > 1800
        for: 1m
        labels:
          severity: warn
        annotations:
          summary: An automatic backup of node {{ $labels.node }} is more than half an hour late.
          description: Check its log and its status, and make a backup at another node.
      - alert: ConveyorRaftCallsFail
        expr: >-
          sum by (job, namespace, cluster, method)
          (increase(conveyor_raft_grpc_requests_total{code=~"INTERNAL|DATA_LOSS"}[15m]) > 0
          or (conveyor_raft_grpc_requests_total{code=~"INTERNAL|DATA_LOSS"}
          unless last_over_time(conveyor_raft_grpc_requests_total{code=~"INTERNAL|DATA_LOSS"}[1h] offset 15m))) > 0
        labels:
          severity: warn
        annotations:
          summary: Calls of {{ $labels.method }} fail with an internal error.
      - alert: ConveyorRaftCertificateExpires
        # A company's short-lived certificate counts only once its renewal is overdue.
        expr: >-
          conveyor_raft_cert_not_after_timestamp_seconds - time() < 14 * 24 * 3600
          unless conveyor_raft_cert_not_after_timestamp_seconds - time() > conveyor_raft_cert_warning_seconds
        labels:
          severity: warn
        annotations:
          summary: The certificate {{ $labels.cert }} expires within two weeks.
          description: Renew it with `conveyor-raft certs renew`, or find out why your company's CA has not.
      - alert: ConveyorRaftStateNearLimit
        expr: max by (job, namespace, cluster, section) (conveyor_raft_state_limit_used_ratio) >= 0.8
        for: 5m
        labels:
          severity: warn
        annotations:
          summary: The state is close to its limit of {{ $labels.section }}.
          description: Commands beyond the limit are rejected. Delete records that are no longer used.
      - alert: ConveyorRaftAdvice
        # A process that restarts at its address may give as much advice as the last one. Its count of syncs falls then.
        # An empty node asks to be added. That is done when it has received the configurations or a snapshot.
        expr: >-
          increase(conveyor_raft_advice_total[10m]) > 0
          or (((conveyor_raft_advice_total > 0 unless last_over_time(conveyor_raft_advice_total[1h] offset 10m))
          or (conveyor_raft_advice_total > 0 and resets(conveyor_raft_log_syncs_total[10m]) > 0))
          unless (conveyor_raft_advice_total == conveyor_raft_advice_to_add_total
          and (conveyor_raft_configurations_total > 1 or conveyor_raft_snapshots_installed_total > 0)))
        labels:
          severity: warn
        annotations:
          summary: Node {{ $labels.node }} needs an operator.
          description: Its status and its log say what to do.
  # The leader reports these, and the other nodes show 0. The rules leave out `node`, so that an election does not
  # start their durations again.
  - name: conveyor-pipelines
    rules:
      - alert: ConveyorRaftPipelinesUnplaced
        expr: max by (job, namespace, cluster) (max_over_time(conveyor_raft_pipelines_unplaced[1m])) > 0
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "Enabled pipelines that take no records: {{ $value }}."
          description: Run `conveyor-raft pipelines list --state unplaced`. `pipelines describe` says what a stage waits for.
      - alert: ConveyorRaftPipelinesSilent
        expr: max by (job, namespace, cluster) (max_over_time(conveyor_raft_pipelines_silent[1m])) > 0
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "Pipelines with a stage whose sidecars are all silent: {{ $value }}."
          description: Run `conveyor-raft pipelines list`, and check the pods that it names. Records pass only if they still run.
      - alert: ConveyorRaftPipelinesOutdated
        expr: max by (job, namespace, cluster) (max_over_time(conveyor_raft_pipelines_outdated[1m])) > 0
        for: 15m
        labels:
          severity: warn
        annotations:
          summary: "Pipelines that run an earlier version, since their update is not placed: {{ $value }}."
          description: Run `conveyor-raft pipelines list --state outdated`. `pipelines describe` says what a stage waits for.
      - alert: ConveyorRaftSidecarsLost
        # A lost sidecar is counted until it is removed, so only a rise is news.
        expr: >-
          max by (job, namespace, cluster) (conveyor_raft_sidecars_lost)
          > max by (job, namespace, cluster) (conveyor_raft_sidecars_lost offset 30m)
          and on (job, namespace, cluster)
          sum by (job, namespace, cluster) (increase(conveyor_raft_stage_moves_total{reason="lost"}[30m])) > 0
        for: 5m
        labels:
          severity: warn
        annotations:
          summary: Sidecars fell silent while they ran stages, and have not returned.
          description: Run `conveyor-raft sidecars list --state lost`, and check their pods. Drain a sidecar before you stop it.
      - alert: ConveyorRaftStagesKeepMoving
        expr: sum by (job, namespace, cluster) (increase(conveyor_raft_stage_moves_total[10m])) > 0
        for: 1h
        labels:
          severity: warn
        annotations:
          summary: Stages have been moving between sidecars for an hour.
          description: Nothing moves in a stable fleet. Check for pods that restart and for sidecars that miss heartbeats.
