# Three nodes as a stateful set in the namespace `default`, with certificates that cert-manager renews every 40 minutes.
# Use it in place of kubernetes.yaml. It has not run against cert-manager: a test gives its settings and names to a node,
# with certificates from openssl.
#
# All pods mount the same Secret, so each of them can act as any node. No other certificate of the issuer may have the
# name conveyor-raft-peers.default.svc, or a name in company_roles: restrict who may request them.
#
# First create the ConfigMap with the roots that nodes and clients trust:
#
#   kubectl create configmap company-roots --from-file=ca.crt=roots.pem
#
# It can hold both the old and the new root while your CA is replaced (docs/operations/certificates.md). The ca.crt of a Secret
# changes at that Secret's own renewal, which would lock out the holders of the others.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: company
spec:
  # The certificate and key of your CA. Any issuer will do that allows client authentication.
  ca:
    secretName: company-ca
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: conveyor-raft
spec:
  secretName: conveyor-raft-tls
  issuerRef: { name: company, kind: Issuer }
  duration: 1h
  privateKey: { algorithm: ECDSA, rotationPolicy: Always }
  # Nodes dial each other, so they are clients too.
  usages: [digital signature, server auth, client auth]
  dnsNames:
    # The name of peers.
    - conveyor-raft-peers.default.svc
    # The hosts that clients dial. Add a pod's name before you scale up.
    - conveyor-raft.default.svc
    - conveyor-raft-0.conveyor-raft-peers.default.svc
    - conveyor-raft-1.conveyor-raft-peers.default.svc
    - conveyor-raft-2.conveyor-raft-peers.default.svc
---
# A client. In a pod that mounts its Secret at /run/tls and company-roots at /run/trust, as the nodes do:
#
#   conveyor-raft status -e conveyor-raft.default.svc:50051 --verify-host --group-readable-keys \
#     --company-ca /run/trust/ca.crt --company-cert /run/tls/tls.crt --company-key /run/tls/tls.key
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: conveyor-raft-operator
spec:
  secretName: conveyor-raft-operator-tls
  issuerRef: { name: company, kind: Issuer }
  duration: 1h
  privateKey: { algorithm: ECDSA, rotationPolicy: Always }
  usages: [digital signature, client auth]
  uris: [spiffe://example.org/ns/default/sa/raft-operator]
---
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
    # The Secret is mounted with mode 0440.
    group_readable_keys = true

    [peers]
    # Node id, first members and addresses are derived from the pod's variables below. Once the node is a member, only
    # the configuration in its log counts.
    from = "kubernetes"
    certificate_name = "conveyor-raft-peers.default.svc"
    company_ca = "/run/trust/ca.crt"
    company_cert = "/run/tls/tls.crt"
    company_key = "/run/tls/tls.key"
    # A peer loses its connections when the certificate that opened them expires, and dials again with its new one.
    # The cluster therefore stops if cert-manager stays down, at the earliest after 20 minutes.
    strict_expiry = true

    [edge]
    company_ca = "/run/trust/ca.crt"
    company_cert = "/run/tls/tls.crt"
    company_key = "/run/tls/tls.key"
    company_roles = { "spiffe://example.org/ns/default/sa/raft-operator" = "operator" }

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
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            requests: { cpu: "1", memory: 2Gi }
            limits: { memory: 2Gi }
          volumeMounts:
            - { name: data, mountPath: /var/lib/conveyor-raft }
            # Without subPath, which would hide renewals.
            - { name: tls, mountPath: /run/tls, readOnly: true }
            - { name: trust, mountPath: /run/trust, readOnly: true }
            - { name: config, mountPath: /etc/conveyor-raft, readOnly: true }
      volumes:
        - name: tls
          secret:
            secretName: conveyor-raft-tls
            defaultMode: 0440
        - name: trust
          configMap:
            name: company-roots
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
