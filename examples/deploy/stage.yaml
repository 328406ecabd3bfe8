# The pods of a transform or sink, which can be replaced without a refused record. Needs Kubernetes 1.29 or later.
#
# A pod that is deleted must go on working until its stages have moved. Kubernetes stops ordinary containers all at
# once, so the service and Conveyor's sidecar are init containers that keep running: they start in order, and they stop
# only after the container `drain`, whose hook waits for the move. The hook is required: an address that vanishes
# without it stops all pipelines of its sources for about 150 s.
apiVersion: apps/v1
kind: Deployment
metadata:
  # The name that the pipelines use for this step, and their namespace.
  name: mask
  namespace: shop
spec:
  replicas: 2
  strategy:
    rollingUpdate:
      # A drain needs a successor that has registered.
      maxUnavailable: 0
      maxSurge: 1
  selector:
    matchLabels:
      app: mask
  template:
    metadata:
      labels:
        app: mask
        # The network policy of conveyor-cluster.yaml lets only such pods call the router.
        conveyor-raft/client: "true"
    spec:
      # This includes the hook, so it must be longer than the hook's --wait and --timeout together.
      terminationGracePeriodSeconds: 180
      # Conveyor's sidecar and `sleep` have no handler for SIGTERM, and would ignore it as process 1.
      shareProcessNamespace: true
      initContainers:
        - name: service
          image: mask:1.0.0
          restartPolicy: Always
          # The sidecar looks for services only once, at its start.
          startupProbe:
            tcpSocket: { port: 8080 }
            periodSeconds: 1
            failureThreshold: 120
        - name: sidecar
          image: conveyor-etl-sidecar:0.1.0
          restartPolicy: Always
          env:
            - name: CONVEYOR_CLUSTER_ENDPOINT
              value: shop:50051 # The sidecar adds http:// itself.
            - name: CONVEYOR_LOCAL_PORTS
              value: "8080"
            # Give each workload another port, here and in the probe. A source that hangs in a heartbeat keeps its old
            # routes. If a pod of another stage got the same address and port, it would acknowledge those records.
            - name: CONVEYOR_SIDECAR_LISTEN
              value: 0.0.0.0:9101
            - name: CONVEYOR_NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: CONVEYOR_POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: CONVEYOR_POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
          # The sidecar opens its port once it has registered.
          startupProbe:
            tcpSocket: { port: 9101 }
            periodSeconds: 1
            failureThreshold: 120
      containers:
        - name: drain
          image: conveyor-raft:0.3.0
          command: [sleep, infinity]
          env:
            - name: CONVEYOR_RAFT_ENDPOINT
              value: http://shop:50051
            - name: POD_NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
          lifecycle:
            preStop:
              exec:
                # Kubernetes expands no variables in a hook, so a shell does.
                command:
                  - /bin/sh
                  - -c
                  - conveyor-raft sidecars drain "$POD_NAMESPACE/$POD_NAME" --wait=140 --timeout 20
          resources:
            requests: { cpu: 10m, memory: 32Mi }
