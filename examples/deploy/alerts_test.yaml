# Run: promtool test rules examples/deploy/alerts_test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 15s
tests:
  - name: a healthy cluster raises no alert
    interval: 15s
    input_series:
      - {series: 'conveyor_raft_is_leader{node="1"}', values: 1x40}
      - {series: 'conveyor_raft_is_leader{node="2"}', values: 0x40}
      - {series: 'conveyor_raft_term{node="1"}', values: 3x40}
      - {series: 'conveyor_raft_term{node="2"}', values: 3x40}
      - {series: 'conveyor_raft_lag_seconds{node="1"}', values: 0x40}
      - {series: 'conveyor_raft_lag_seconds{node="2"}', values: 0.2x40}
      - {series: 'conveyor_raft_grpc_requests_total{method="Router/Propose",code="INTERNAL"}', values: 0x40}
    alert_rule_test:
      - {eval_time: 9m, alertname: ConveyorRaftNoLeader}
      - {eval_time: 9m, alertname: ConveyorRaftNodeDown}
      - {eval_time: 9m, alertname: ConveyorRaftFollowerBehind}
      - {eval_time: 9m, alertname: ConveyorRaftCallsFail}
  - name: clusters in one Prometheus neither hide nor cause the alerts of each other
    interval: 1m
    input_series:
      - {series: 'conveyor_raft_is_leader{namespace="shop",node="1"}', values: 1x20}
      - {series: 'conveyor_raft_is_leader{namespace="bank",node="1"}', values: 0x20}
      - {series: 'conveyor_raft_is_leader{namespace="gone",node="1"}', values: 1x2 stale}
      - {series: 'conveyor_raft_elections_won_total{namespace="shop",node="1"}', values: 0x10 4x9}
      - {series: 'conveyor_raft_proposals_total{namespace="shop",node="1",outcome="overloaded"}', values: 0+45x20}
      - {series: 'conveyor_raft_elections_won_total{namespace="bank",node="1"}', values: 0x10 4x9}
      - {series: 'conveyor_raft_proposals_total{namespace="bank",node="1",outcome="overloaded"}', values: 0+45x20}
      - {series: 'conveyor_raft_log_sync_duration_seconds_bucket{namespace="shop",node="1",le="0.01"}', values: 0+9000x20}
      - {series: 'conveyor_raft_log_sync_duration_seconds_bucket{namespace="shop",node="1",le="1"}', values: 0+9000x20}
      - {series: 'conveyor_raft_log_sync_duration_seconds_bucket{namespace="shop",node="1",le="+Inf"}', values: 0+9000x20}
      - {series: 'conveyor_raft_log_sync_duration_seconds_bucket{namespace="bank",node="1",le="0.01"}', values: 0x20}
      - {series: 'conveyor_raft_log_sync_duration_seconds_bucket{namespace="bank",node="1",le="1"}', values: 0+10x20}
      - {series: 'conveyor_raft_log_sync_duration_seconds_bucket{namespace="bank",node="1",le="+Inf"}', values: 0+10x20}
    alert_rule_test:
      - {eval_time: 15m, alertname: ConveyorRaftLeaderChanges}
      - {eval_time: 15m, alertname: ConveyorRaftOverloaded}
      - eval_time: 15m
        alertname: ConveyorRaftNoLeader
        exp_alerts:
          - exp_labels: {severity: page, namespace: bank}
            exp_annotations: &no_leader
              summary: The cluster has no leader and accepts no writes.
              description: Check that a majority of the nodes is running and that they reach each other over UDP.
          - exp_labels: {severity: page, namespace: gone}
            exp_annotations: *no_leader
      - eval_time: 15m
        alertname: ConveyorRaftSyncsSlow
        exp_alerts:
          - exp_labels: {severity: warn, namespace: bank, node: "1"}
            exp_annotations:
              summary: One in a hundred syncs of node 1 takes longer than 100 ms.
              description: Every command waits for a sync. Check what else writes to the disk, and whether it has power-loss protection.
  - name: a follower makes no progress
    interval: 15s
    input_series:
      - {series: 'conveyor_raft_peer_stalled_seconds{node="1",peer="2"}', values: 0x10}
      - {series: 'conveyor_raft_peer_stalled_seconds{node="1",peer="3"}', values: 0+15x10}
    alert_rule_test:
      - {eval_time: 45s, alertname: ConveyorRaftFollowerStalled}
      - eval_time: 2m
        alertname: ConveyorRaftFollowerStalled
        exp_alerts:
          - exp_labels: {severity: page, node: "1", peer: "3"}
            exp_annotations:
              summary: Node 3 is silent, or lacks entries and receives none.
              description: Check that it runs, then its disk and its connections. The cluster tolerates one failure less.
  - name: all nodes are down
    interval: 15s
    input_series:
      - {series: 'conveyor_raft_is_leader{node="1"}', values: 1x8 stale}
      - {series: 'conveyor_raft_term{node="1"}', values: 3x8 stale}
    alert_rule_test:
      - eval_time: 4m
        alertname: ConveyorRaftNoLeader
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: The cluster has no leader and accepts no writes.
              description: Check that a majority of the nodes is running and that they reach each other over UDP.
      - eval_time: 4m
        alertname: ConveyorRaftNodeDown
        exp_alerts:
          - exp_labels: {severity: page, node: "1"}
            exp_annotations:
              summary: Node 1 no longer reports metrics.
              description: Its log has the reason if its replica has failed. The cluster tolerates one failure less.
  - name: a pod returns at a new address, and a node of the same id in another namespace does not
    interval: 15s
    input_series:
      - {series: 'conveyor_raft_term{node="1",namespace="shop",instance="10.0.0.1:9090"}', values: 3x8 stale}
      - {series: 'conveyor_raft_term{node="1",namespace="shop",instance="10.0.0.7:9090"}', values: _x10 3x30}
      - {series: 'conveyor_raft_term{node="1",namespace="bank",instance="10.0.0.2:9090"}', values: 3x8 stale}
    alert_rule_test:
      - eval_time: 6m
        alertname: ConveyorRaftNodeDown
        exp_alerts:
          - exp_labels: {severity: page, node: "1", namespace: bank}
            exp_annotations:
              summary: Node 1 no longer reports metrics.
              description: Its log has the reason if its replica has failed. The cluster tolerates one failure less.
  - name: one follower is far behind, and a first internal error occurs
    interval: 15s
    input_series:
      - {series: 'conveyor_raft_lag_seconds{node="1"}', values: 0x40}
      - {series: 'conveyor_raft_lag_seconds{node="2"}', values: 17.2x40}
      - {series: 'conveyor_raft_grpc_requests_total{method="Router/Propose",code="INTERNAL"}', values: 0x20 1x20}
    alert_rule_test:
      - eval_time: 9m
        alertname: ConveyorRaftFollowerBehind
        exp_alerts:
          - exp_labels: {severity: warn, node: "2"}
            exp_annotations:
              summary: Node 2 lags by 17 s.
              description: Check its link, its disk and its processor. If all nodes lag, the state machine is too slow for the load.
      - eval_time: 9m
        alertname: ConveyorRaftCallsFail
        exp_alerts:
          - exp_labels: {severity: warn, method: Router/Propose}
            exp_annotations: {summary: Calls of Router/Propose fail with an internal error.}
  - name: checkpoints grow towards their limit
    interval: 1m
    input_series:
      - {series: 'conveyor_raft_state_limit_used_ratio{node="1",section="service_checkpoints"}', values: 0.7x9 0.85x10}
    alert_rule_test:
      - {eval_time: 9m, alertname: ConveyorRaftStateNearLimit}
      - eval_time: 17m
        alertname: ConveyorRaftStateNearLimit
        exp_alerts:
          - exp_labels: {severity: warn, section: service_checkpoints}
            exp_annotations:
              summary: The state is close to its limit of service_checkpoints.
              description: Commands beyond the limit are rejected. Delete records that are no longer used.
  - name: a pipeline is unplaced and another outdated, across an election
    interval: 1m
    input_series:
      - {series: 'conveyor_raft_pipelines_unplaced{node="1"}', values: 1x3 0x20}
      - {series: 'conveyor_raft_pipelines_unplaced{node="2"}', values: 0x3 1x5 0x14}
      - {series: 'conveyor_raft_pipelines_outdated{node="1"}', values: 2x3 0x20}
      - {series: 'conveyor_raft_pipelines_outdated{node="2"}', values: 0x3 2x20}
    alert_rule_test:
      - {eval_time: 4m, alertname: ConveyorRaftPipelinesUnplaced}
      - eval_time: 6m
        alertname: ConveyorRaftPipelinesUnplaced
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: "Enabled pipelines that take no records: 1."
              description: Run `conveyor-raft pipelines list --state unplaced`. `pipelines describe` says what a stage waits for.
      - {eval_time: 12m, alertname: ConveyorRaftPipelinesUnplaced}
      - {eval_time: 12m, alertname: ConveyorRaftPipelinesOutdated}
      - eval_time: 17m
        alertname: ConveyorRaftPipelinesOutdated
        exp_alerts:
          - exp_labels: {severity: warn}
            exp_annotations:
              summary: "Pipelines that run an earlier version, since their update is not placed: 2."
              description: Run `conveyor-raft pipelines list --state outdated`. `pipelines describe` says what a stage waits for.
  - name: a pipeline rests on a silent sidecar, which then returns
    interval: 1m
    input_series:
      - {series: 'conveyor_raft_pipelines_silent{node="1"}', values: 1x8 0x10}
    alert_rule_test:
      - {eval_time: 4m, alertname: ConveyorRaftPipelinesSilent}
      - eval_time: 6m
        alertname: ConveyorRaftPipelinesSilent
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: "Pipelines with a stage whose sidecars are all silent: 1."
              description: Run `conveyor-raft pipelines list`, and check the pods that it names. Records pass only if they still run.
      - {eval_time: 12m, alertname: ConveyorRaftPipelinesSilent}
  - name: a sidecar is lost with its stages in one cluster, and after a drain in another
    interval: 1m
    input_series:
      - {series: 'conveyor_raft_sidecars_lost{node="1",namespace="shop"}', values: 4x39 5x80}
      - {series: 'conveyor_raft_stage_moves_total{node="1",namespace="shop",reason="lost"}', values: 0x39 3x80}
      - {series: 'conveyor_raft_sidecars_lost{node="1",namespace="bank"}', values: 0x39 1x80}
      - {series: 'conveyor_raft_stage_moves_total{node="1",namespace="bank",reason="lost"}', values: 0x120}
      - {series: 'conveyor_raft_stage_moves_total{node="1",namespace="bank",reason="planned"}', values: 0x37 3x82}
    alert_rule_test:
      - {eval_time: 38m, alertname: ConveyorRaftSidecarsLost}
      - eval_time: 47m
        alertname: ConveyorRaftSidecarsLost
        exp_alerts:
          - exp_labels: {severity: warn, namespace: shop}
            exp_annotations:
              summary: Sidecars fell silent while they ran stages, and have not returned.
              description: Run `conveyor-raft sidecars list --state lost`, and check their pods. Drain a sidecar before you stop it.
      - {eval_time: 80m, alertname: ConveyorRaftSidecarsLost}
      - {eval_time: 110m, alertname: ConveyorRaftStagesKeepMoving}
  - name: stages move without end
    interval: 1m
    input_series:
      - {series: 'conveyor_raft_stage_moves_total{node="1",reason="planned"}', values: 0+1x70}
    alert_rule_test:
      - {eval_time: 40m, alertname: ConveyorRaftStagesKeepMoving}
      - eval_time: 65m
        alertname: ConveyorRaftStagesKeepMoving
        exp_alerts:
          - exp_labels: {severity: warn}
            exp_annotations:
              summary: Stages have been moving between sidecars for an hour.
              description: Nothing moves in a stable fleet. Check for pods that restart and for sidecars that miss heartbeats.
  - name: one edge has a burst, and another stays overloaded
    interval: 15s
    input_series:
      - {series: 'conveyor_raft_grpc_overloaded{node="1"}', values: 0x10 1x1 0x10}
      - {series: 'conveyor_raft_grpc_overloaded{node="2"}', values: 0x4 1x18}
    alert_rule_test:
      - eval_time: 4m30s
        alertname: ConveyorRaftEdgeOverloaded
        exp_alerts:
          - exp_labels: {severity: warn, node: "2"}
            exp_annotations:
              summary: Node 2 gets more calls than it has processor time for, so calls wait.
              description: Find the busiest method in conveyor_raft_grpc_requests_total, and check the node's processor limit.
  - name: one node is slow for a moment, and another stays slow
    interval: 15s
    input_series:
      - {series: 'conveyor_raft_slow{node="1"}', values: 0x10 1x1 0x10}
      - {series: 'conveyor_raft_slow{node="2"}', values: 0x4 1x18}
    alert_rule_test:
      - eval_time: 4m30s
        alertname: ConveyorRaftNodeSlow
        exp_alerts:
          - exp_labels: {severity: warn, node: "2"}
            exp_annotations:
              summary: Node 2 is slow, and holds up all commands while it leads.
              description: Its status has the cause. If it leads, run `conveyor-raft leave`, or set node.hand_over_when_slow.
  - name: most commands at a follower are slow in one cluster, and few in another
    interval: 1m
    input_series:
      - {series: 'conveyor_raft_is_leader{namespace="shop",node="1"}', values: 1x10}
      - {series: 'conveyor_raft_is_leader{namespace="shop",node="2"}', values: 0x10}
      - {series: 'conveyor_raft_propose_duration_seconds_bucket{namespace="shop",node="2",le="0.25"}', values: 0+60x10}
      - {series: 'conveyor_raft_propose_duration_seconds_bucket{namespace="shop",node="2",le="1"}', values: 0+300x10}
      - {series: 'conveyor_raft_propose_duration_seconds_bucket{namespace="shop",node="2",le="+Inf"}', values: 0+300x10}
      - {series: 'conveyor_raft_is_leader{namespace="bank",node="1"}', values: 1x10}
      - {series: 'conveyor_raft_is_leader{namespace="bank",node="2"}', values: 0x10}
      - {series: 'conveyor_raft_propose_duration_seconds_bucket{namespace="bank",node="2",le="0.25"}', values: 0+290x10}
      - {series: 'conveyor_raft_propose_duration_seconds_bucket{namespace="bank",node="2",le="1"}', values: 0+300x10}
      - {series: 'conveyor_raft_propose_duration_seconds_bucket{namespace="bank",node="2",le="+Inf"}', values: 0+300x10}
    alert_rule_test:
      - {eval_time: 4m, alertname: ConveyorRaftCommandsSlow}
      - eval_time: 9m
        alertname: ConveyorRaftCommandsSlow
        exp_alerts:
          - exp_labels: {severity: warn, namespace: shop, node: "1"}
            exp_annotations:
              summary: One in ten commands takes longer than 250 ms while node 1 leads.
              description: Check its links with `conveyor-raft status --links`. `conveyor-raft leave` tries another leader.
  - name: certificates of an hour are renewed at node 1 and not at node 2, and node 3 has ten days left of a year
    interval: 1m
    input_series:
      - {series: 'conveyor_raft_cert_not_after_timestamp_seconds{cert="peer",node="1"}', values: 3600x53 6840x10}
      - {series: 'conveyor_raft_cert_not_after_timestamp_seconds{cert="peer",node="2"}', values: 3600x64}
      - {series: 'conveyor_raft_cert_not_after_timestamp_seconds{cert="peer",node="3"}', values: 864000x64}
      - {series: 'conveyor_raft_cert_warning_seconds{cert="peer",node="1"}', values: 300x64}
      - {series: 'conveyor_raft_cert_warning_seconds{cert="peer",node="2"}', values: 300x64}
      - {series: 'conveyor_raft_cert_warning_seconds{cert="peer",node="3"}', values: 2592000x64}
    alert_rule_test:
      - eval_time: 53m
        alertname: ConveyorRaftCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warn, cert: peer, node: "3"}
            exp_annotations:
              summary: The certificate peer expires within two weeks.
              description: Renew it with `conveyor-raft certs renew`, or find out why your company's CA has not.
      - eval_time: 56m
        alertname: ConveyorRaftCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warn, cert: peer, node: "2"}
            exp_annotations:
              summary: The certificate peer expires within two weeks.
              description: Renew it with `conveyor-raft certs renew`, or find out why your company's CA has not.
          - exp_labels: {severity: warn, cert: peer, node: "3"}
            exp_annotations:
              summary: The certificate peer expires within two weeks.
              description: Renew it with `conveyor-raft certs renew`, or find out why your company's CA has not.
  - name: advice from the start is reported for ten minutes, and old advice is not after a gap in the samples
    interval: 1m
    input_series:
      - {series: 'conveyor_raft_advice_total{node="1",instance="old"}', values: 0x29 stale}
      - {series: 'conveyor_raft_advice_total{node="1",instance="new"}', values: _x31 1x30}
      - {series: 'conveyor_raft_advice_total{node="2",instance="restarted"}', values: 1x60}
      - {series: 'conveyor_raft_log_syncs_total{node="2",instance="restarted"}', values: 0+100x30 2+100x30}
      - {series: 'conveyor_raft_advice_total{node="3",instance="gap"}', values: 1x20 stale _x8 1x30}
      - {series: 'conveyor_raft_advice_total{node="4",instance="quiet"}', values: _x31 0x30}
    alert_rule_test:
      - eval_time: 35m
        alertname: ConveyorRaftAdvice
        exp_alerts:
          - exp_labels: {severity: warn, node: "1", instance: new}
            exp_annotations:
              summary: Node 1 needs an operator.
              description: Its status and its log say what to do.
          - exp_labels: {severity: warn, node: "2", instance: restarted}
            exp_annotations:
              summary: Node 2 needs an operator.
              description: Its status and its log say what to do.
      - {eval_time: 45m, alertname: ConveyorRaftAdvice}
  - name: a new node that has been added needs no operator, unless it has other advice, such as that it has lost data
    interval: 1m
    input_series:
      - {series: 'conveyor_raft_advice_total{node="3"}', values: _x5 1x10}
      - {series: 'conveyor_raft_advice_to_add_total{node="3"}', values: _x5 1x10}
      - {series: 'conveyor_raft_configurations_total{node="3"}', values: _x5 4x10}
      - {series: 'conveyor_raft_advice_total{node="4"}', values: _x5 1x10}
      - {series: 'conveyor_raft_advice_to_add_total{node="4"}', values: _x5 1x10}
      - {series: 'conveyor_raft_snapshots_installed_total{node="4"}', values: _x5 1x10}
      - {series: 'conveyor_raft_advice_total{node="5"}', values: _x5 2x10}
      - {series: 'conveyor_raft_advice_to_add_total{node="5"}', values: _x5 1x10}
      - {series: 'conveyor_raft_snapshots_installed_total{node="5"}', values: _x5 1x10}
      - {series: 'conveyor_raft_advice_total{node="6"}', values: _x5 1x10}
      - {series: 'conveyor_raft_advice_to_add_total{node="6"}', values: _x5 0x10}
      - {series: 'conveyor_raft_snapshots_installed_total{node="6"}', values: _x5 1x10}
    alert_rule_test:
      - eval_time: 10m
        alertname: ConveyorRaftAdvice
        exp_alerts:
          - exp_labels: {severity: warn, node: "5"}
            exp_annotations:
              summary: Node 5 needs an operator.
              description: Its status and its log say what to do.
          - exp_labels: {severity: warn, node: "6"}
            exp_annotations:
              summary: Node 6 needs an operator.
              description: Its status and its log say what to do.
  - name: an event before the first sample of its series is reported, and not for ever
    interval: 1m
    input_series:
      - {series: 'conveyor_raft_digest_mismatches_total{node="1"}', values: _x5 1x70}
      - {series: 'conveyor_raft_log_time_jumps_total{node="1"}', values: _x5 1x70}
      - {series: 'conveyor_raft_grpc_requests_total{method="Router/Propose",code="INTERNAL"}', values: _x5 1x70}
    alert_rule_test:
      - eval_time: 10m
        alertname: ConveyorRaftStatesDiffer
        exp_alerts:
          - exp_labels: {severity: page, node: "1"}
            exp_annotations:
              summary: The states of members differ, as detected by node 1.
              description: Make a backup of every member that serves. The log has the index, and the status says what to do.
      - eval_time: 10m
        alertname: ConveyorRaftLogTimeJumped
        exp_alerts:
          - exp_labels: {severity: warn, node: "1"}
            exp_annotations:
              summary: The clock of node 1 and log time differ by more than an hour.
              description: Compare the clocks of the nodes, unless the cluster was down for that long.
      - eval_time: 10m
        alertname: ConveyorRaftCallsFail
        exp_alerts:
          - exp_labels: {severity: warn, method: Router/Propose}
            exp_annotations:
              summary: Calls of Router/Propose fail with an internal error.
      - {eval_time: 70m, alertname: ConveyorRaftStatesDiffer}
      - {eval_time: 70m, alertname: ConveyorRaftLogTimeJumped}
      - {eval_time: 25m, alertname: ConveyorRaftCallsFail}
  - name: a table of sessions that is nearly full is reported once for its cluster
    interval: 1m
    input_series:
      - {series: 'conveyor_raft_sessions{node="1"}', values: 90000x5 95000x5}
      - {series: 'conveyor_raft_sessions{node="2"}', values: 90000x5 95000x5}
    alert_rule_test:
      - {eval_time: 5m, alertname: ConveyorRaftSessionsNearlyFull}
      - eval_time: 8m
        alertname: ConveyorRaftSessionsNearlyFull
        exp_alerts:
          - exp_labels: {severity: warn}
            exp_annotations:
              summary: More than 90,000 of the 100,000 possible sessions are open.
              description: Find the clients that end without closing theirs. A full table gives up only the sessions of pools.
