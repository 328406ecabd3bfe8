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
      - {series: 'conveyor_raft_commit_index{node="1"}', values: 900000x40}
      - {series: 'conveyor_raft_commit_index{node="2"}', values: 899000x40}
      - {series: 'conveyor_raft_grpc_requests_total{method="Router/Propose",code="INTERNAL"}', values: 0x40}
    alert_rule_test:
      - {eval_time: 9m, alertname: ConveyorRaftNoLeader}
      - {eval_time: 9m, alertname: ConveyorRaftNodeDown}
      - {eval_time: 9m, alertname: ConveyorRaftFollowerBehind}
      - {eval_time: 9m, alertname: ConveyorRaftCallsFail}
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
      - {series: 'conveyor_raft_commit_index{node="1"}', values: 900000x40}
      - {series: 'conveyor_raft_commit_index{node="2"}', values: 1000x40}
      - {series: 'conveyor_raft_grpc_requests_total{method="Router/Propose",code="INTERNAL"}', values: 0x20 1x20}
    alert_rule_test:
      - eval_time: 9m
        alertname: ConveyorRaftFollowerBehind
        exp_alerts:
          - exp_labels: {severity: warn, node: "2"}
            exp_annotations: {summary: Node 2 is far behind the others.}
      - eval_time: 9m
        alertname: ConveyorRaftCallsFail
        exp_alerts:
          - exp_labels: {severity: warn, method: Router/Propose}
            exp_annotations: {summary: Calls of Router/Propose fail with an internal error.}
