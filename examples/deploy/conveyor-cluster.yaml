# A cluster under Conveyor's operator, with this program in place of the router.
#
# The operator sets no fsGroup, so on most storage classes only root can write to the volume:
#
#   docker build -f examples/deploy/Dockerfile --build-arg RUN_AS=0:0 -t conveyor-raft:0.3.0-root .
#
# Port 50051 is plain text, as the operator's probes and the sidecars require: every program that reaches it can write.
# The network policy below restricts it, provided that the cluster's network plugin enforces policies. The nodes start
# only from an image of your own that allows plain text, here conveyor-raft:0.3.0-plain:
#
#   FROM conveyor-raft:0.3.0-root
#   ENV CONVEYOR_RAFT__EDGE__ALLOW_PLAINTEXT_ANYWHERE=true
#
# The definitions in the operator's deploy/crds have the kind EtlRouterCluster only. Install those that
# `conveyor-etl-operator --crd` prints instead, and allow `conveyorclusters` in the operator's role. Kubernetes 1.34
# accepts the definitions of Source, Transform and Sink only after their field `config` has been given `type: object`.
apiVersion: conveyor.etl/v1
kind: ConveyorCluster
metadata:
  name: shop
spec:
  # Pods added later join as learners. In the pod of any voter, for shop-3:
  #   conveyor-raft members promote 4 --endpoint unix:/data/operator.sock
  replicas: 3
  image: conveyor-raft:0.3.0-plain
  storage:
    storageClass: standard
    size: 10Gi
  # Keep to one entry. The operator writes several in random order, and each change of order restarts all pods. Put
  # other settings into your image. For Conveyor's `backup` commands, through
  # `kubectl port-forward shop-0 9090:9091`, that is:
  #   ENV CONVEYOR_RAFT__BACKUP__PLAINTEXT_LISTEN=127.0.0.1:9091
  env:
    # The output of `conveyor-raft certs secret`. The operator passes literal values only: restrict who may read this
    # resource, its stateful set and its pods.
    CONVEYOR_RAFT_SECRET: ""
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: shop
spec:
  # The operator gives its pods these labels. The instance is the name of the ConveyorCluster, here and below.
  podSelector:
    matchLabels: {app.kubernetes.io/name: etl-router, app.kubernetes.io/instance: shop}
  policyTypes: [Ingress]
  # Probes of the kubelet come from the pod's own machine, which policies do not restrict.
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: etl-router, app.kubernetes.io/instance: shop}
      ports:
        - port: 50052
          protocol: UDP
        - port: 50051
          protocol: TCP
    - from:
        # Give this label to every pod with a sidecar or a service that calls the router, as stage.yaml does.
        - podSelector:
            matchLabels: {conveyor-raft/client: "true"}
        # Conveyor's operator. Change the namespace if you have installed it in another.
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: conveyor-etl-system}
          podSelector:
            matchLabels: {app.kubernetes.io/name: conveyor-etl-operator}
      ports:
        - port: 50051
          protocol: TCP
    # Metrics, for Prometheus. Change the name if its namespace has another.
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports:
        - port: 9090
          protocol: TCP
