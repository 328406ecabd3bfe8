# Three nodes as a stateful set.
#
# Create the certificates first, as a secret. A sidecar copies the files of its node with mode 0600, again every ten
# seconds, so that renewed certificates are loaded without a restart.
#
#   conveyor-raft certs init --dir certs --cluster shop --node 1 --node 2 --node 3 \
#     --host conveyor-raft.default.svc \
#     --host conveyor-raft-0.conveyor-raft-peers.default.svc \
#     --host conveyor-raft-1.conveyor-raft-peers.default.svc \
#     --host conveyor-raft-2.conveyor-raft-peers.default.svc
#   kubectl create secret generic conveyor-raft-certs \
#     --from-file=certs/peer-ca.pem --from-file=certs/peer-ca.crl \
#     --from-file=certs/client-ca.pem --from-file=certs/client-ca.crl \
#     $(for n in 1 2 3; do for f in peer.pem peer.key edge.pem edge.key; do \
#         echo --from-file=node-$n.$f=certs/node-$n/$f; done; done)
#
# Keep the CA keys out of the cluster. To add nodes, create their certificates (`certs add`), add them to the secret
# and scale up. They join as learners; `members promote` makes them voters. To scale down, `members remove` first, and
# delete the volume claim of the removed node: with its old data it could never rejoin. Never share a secret between sets.
apiVersion: v1
kind: Service
metadata:
  name: conveyor-raft-peers
  labels: &labels
    app.kubernetes.io/name: conveyor-raft
spec:
  clusterIP: None
  # Needed for the first quorum: no node is ready before there is a leader.
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - name: peers
      port: 50052
      # QUIC.
      protocol: UDP
    - name: clients
      port: 50051
      protocol: TCP
---
apiVersion: v1
kind: Service
metadata:
  name: conveyor-raft
  labels: &labels
    app.kubernetes.io/name: conveyor-raft
spec:
  selector: *labels
  ports:
    - name: clients
      port: 50051
      protocol: TCP
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: conveyor-raft
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: conveyor-raft}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: conveyor-raft
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: conveyor-raft}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: conveyor-raft}
      ports:
        - port: 50052
          protocol: UDP
    - ports:
        - port: 50051
          protocol: TCP
    # Metrics have neither TLS nor certificates, so only Prometheus gets access. Change the name if its namespace has
    # another. Probes of the kubelet come from the pod's own machine, which policies do not restrict.
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports:
        - port: 9090
          protocol: TCP
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: conveyor-raft
data:
  node.toml: |
    [node]
    data_dir = "/var/lib/conveyor-raft/data"
    # The leader adds pods beyond REPLICAS as learners.
    auto_join = true

    [peers]
    # Node id, first members and addresses are derived from the pod's variables below. Once the node is a member, only
    # the configuration in its log counts.
    from = "kubernetes"
    ca = "/run/certs/peer-ca.pem"
    crl = "/run/certs/peer-ca.crl"
    cert = "/run/certs/peer.pem"
    key = "/run/certs/peer.key"

    [edge]
    client_ca = "/run/certs/client-ca.pem"
    crl = "/run/certs/client-ca.crl"
    cert = "/run/certs/edge.pem"
    key = "/run/certs/edge.key"

    [backup]
    # Fetch backups regularly: those on the node's volume are lost with it.
    dir = "/var/lib/conveyor-raft/backups"
    every_s = 3600
    # They share the volume with the log, whose space comes first: the node keeps fewer if it must. The 10 GiB below hold
    # the log and six backups for a state of up to 500 MB.
    keep = 6

    # /metrics, /live and /ready are served on port 9090, over IPv6 if the pod has no IPv4 address.

    [log]
    format = "json"
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: conveyor-raft
  labels: &labels
    app.kubernetes.io/name: conveyor-raft
spec:
  serviceName: conveyor-raft-peers
  replicas: 3
  # All at once: the first node is not ready before the second has started.
  podManagementPolicy: Parallel
  selector:
    matchLabels: *labels
  updateStrategy:
    type: RollingUpdate
  template:
    metadata:
      labels: *labels
      # A common convention for scraping; the Prometheus operator needs a PodMonitor for the port `metrics` instead.
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9090"
        prometheus.io/path: /metrics
    spec:
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: *labels
      initContainers:
        - name: certificates
          image: conveyor-raft:0.3.0
          # A sidecar container, which keeps running beside the node.
          restartPolicy: Always
          command:
            - sh
            - -c
            - |
              set -eu
              # The first process of a container ignores SIGTERM without a handler, and the pod would wait for the whole
              # grace period.
              trap 'exit 0' TERM
              node=node-$(( ${POD_NAME##*-} + 1 ))
              give() {
                if ! cmp -s "$1" "$2"; then
                  install -m 0600 "$1" "$2.new" && mv "$2.new" "$2"
                fi
              }
              while :; do
                for file in peer-ca.pem peer-ca.crl client-ca.pem client-ca.crl; do
                  give "/secret/$file" "/run/certs/$file"
                done
                for file in peer.pem peer.key edge.pem edge.key; do
                  give "/secret/$node.$file" "/run/certs/$file"
                done
                touch /run/certs/ready
                sleep 10 & wait $!
              done
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
          startupProbe:
            exec:
              command: [test, -e, /run/certs/ready]
            periodSeconds: 1
            failureThreshold: 60
          securityContext: &locked
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            requests: { cpu: 10m, memory: 16Mi }
            limits: { memory: 32Mi }
          volumeMounts:
            - { name: secret, mountPath: /secret, readOnly: true }
            - { name: certs, mountPath: /run/certs }
      containers:
        - name: conveyor-raft
          image: conveyor-raft:0.3.0
          args: [serve, --config, /etc/conveyor-raft/node.toml]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: NAMESPACE
              valueFrom:
                fieldRef: { fieldPath: metadata.namespace }
            # The set's name, the number of founding members (unchanged when the set is scaled), the service.
            - { name: CLUSTER_NAME, value: conveyor-raft }
            - { name: REPLICAS, value: "3" }
            - { name: HEADLESS_SERVICE, value: conveyor-raft-peers }
          ports:
            - { name: clients, containerPort: 50051, protocol: TCP }
            - { name: peers, containerPort: 50052, protocol: UDP }
            - { name: metrics, containerPort: 9090, protocol: TCP }
          # Plain HTTP works with expired certificates, which must not restart every pod. Liveness does not depend on a
          # quorum, so that a partition restarts no pod. The startup probe allows ten minutes to read the log.
          startupProbe:
            httpGet: { path: /live, port: metrics }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: { path: /live, port: metrics }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /ready, port: metrics }
            periodSeconds: 5
            timeoutSeconds: 5
          # No preStop hook is needed: SIGTERM makes the node unready, transfers leadership and closes the log.
          securityContext: *locked
          resources:
            requests: { cpu: "1", memory: 2Gi }
            limits: { memory: 2Gi }
          volumeMounts:
            - { name: data, mountPath: /var/lib/conveyor-raft }
            - { name: certs, mountPath: /run/certs, readOnly: true }
            - { name: config, mountPath: /etc/conveyor-raft, readOnly: true }
      volumes:
        - name: secret
          secret:
            secretName: conveyor-raft-certs
            defaultMode: 0440
        - name: certs
          emptyDir: { medium: Memory, sizeLimit: 4Mi }
        - name: config
          configMap:
            name: conveyor-raft
  volumeClaimTemplates:
    # A persistent volume per node, never an emptyDir: a node must not forget its votes and acknowledged entries.
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOncePod]
        resources:
          requests:
            storage: 10Gi
