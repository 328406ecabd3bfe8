# Three nodes on one machine, for trials. In the root of the repository:
#
#   export CONVEYOR_RAFT_SECRET="$(conveyor-raft certs secret)"     # keep it: every later start needs the same one
#   docker compose -f examples/deploy/compose.yaml up --build --wait
#   conveyor-raft certs client operator --role operator --cluster compose
#   conveyor-raft top --endpoint https://localhost:50051 --certs certs
#
# Without the program on the host, `docker run --rm conveyor-raft:0.3.0 certs secret` prints a secret after the build.
# To update, build the image and replace one node at a time: `docker compose ... up --no-deps --wait node-1`.
name: conveyor-raft

x-settings: &settings
  CONVEYOR_RAFT_SECRET: ${CONVEYOR_RAFT_SECRET:?set it to the output of conveyor-raft certs secret}
  CONVEYOR_RAFT__NODE__DATA_DIR: /var/lib/conveyor-raft/data
  CONVEYOR_RAFT__PEERS__CLUSTER: compose
  CONVEYOR_RAFT__PEERS__LIST: >-
    [{ id = 1, addr = "node-1:50052" }, { id = 2, addr = "node-2:50052" }, { id = 3, addr = "node-3:50052" }]
  CONVEYOR_RAFT__EDGE__OPERATOR_SOCKET: /var/lib/conveyor-raft/operator.sock
  CONVEYOR_RAFT__BACKUP__DIR: /var/lib/conveyor-raft/backups
  CONVEYOR_RAFT__METRICS__LISTEN: 0.0.0.0:9090

x-node: &node
  image: conveyor-raft:0.3.0
  # The image is built here, and is in no registry.
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 30s
  healthcheck:
    test: [CMD, conveyor-raft, health, --endpoint, "unix:/var/lib/conveyor-raft/operator.sock"]
    interval: 5s
    start_period: 30s

# Followers send clients to the leader, so each node advertises the port that it has on the host.
services:
  node-1:
    <<: *node
    build:
      context: ../..
      dockerfile: examples/deploy/Dockerfile
    environment:
      <<: *settings
      CONVEYOR_RAFT__NODE__ID: "1"
      CONVEYOR_RAFT__EDGE__ADVERTISE: https://localhost:50051
    ports: ["127.0.0.1:50051:50051"]
    volumes: ["node-1:/var/lib/conveyor-raft"]
  node-2:
    <<: *node
    environment:
      <<: *settings
      CONVEYOR_RAFT__NODE__ID: "2"
      CONVEYOR_RAFT__EDGE__ADVERTISE: https://localhost:50061
    ports: ["127.0.0.1:50061:50051"]
    volumes: ["node-2:/var/lib/conveyor-raft"]
  node-3:
    <<: *node
    environment:
      <<: *settings
      CONVEYOR_RAFT__NODE__ID: "3"
      CONVEYOR_RAFT__EDGE__ADVERTISE: https://localhost:50071
    ports: ["127.0.0.1:50071:50051"]
    volumes: ["node-3:/var/lib/conveyor-raft"]

volumes:
  node-1:
  node-2:
  node-3:
