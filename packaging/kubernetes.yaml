# Three nodes with TLS in the namespace atoll, for Kubernetes 1.28 or newer.
# docs/install.md shows how to create the namespace, the secrets and the image.
apiVersion: v1
kind: ConfigMap
metadata: {name: atoll, namespace: atoll}
data:
  atoll.toml: |
    data = "/var/lib/atoll/data"
    listen = "[::]:7400"
    peer_listen = "[::]:7401"
    http_listen = "[::]:7402"
    log_format = "json"
    # The defaults follow the host's cores. These fit the pod's resources.
    lanes = 2
    worker_threads = 1
    job_slots = 1
    bootstrap = """
      1=atoll-1.atoll.atoll.svc:7400/7401/7402,
      2=atoll-2.atoll.atoll.svc:7400/7401/7402,
      3=atoll-3.atoll.atoll.svc:7400/7401/7402"""
---
apiVersion: v1
kind: Service
metadata:
  name: atoll
  namespace: atoll
  labels: {app.kubernetes.io/name: atoll}
spec:
  clusterIP: None
  # The nodes must find each other to become ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: atoll}
  ports:
    - {name: client, port: 7400}
    - {name: peer, port: 7401}
    - {name: https, port: 7402}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: atoll, namespace: atoll}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: atoll}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: atoll, namespace: atoll}
spec:
  serviceName: atoll
  replicas: 3
  ordinals: {start: 1}
  # No node of a new cluster is ready before all run.
  podManagementPolicy: Parallel
  # With Parallel, a rolling update may stop a second pod while one is down. See docs/install.md.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app.kubernetes.io/name: atoll}
  template:
    metadata:
      labels: {app.kubernetes.io/name: atoll}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: atoll}
      containers:
        - name: atoll
          image: atoll:0.6.0
          args: [serve, --config, /etc/atoll/atoll.toml]
          env:
            - name: ATOLL_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: ATOLL_TLS_DIR
              value: /tls/$(ATOLL_NODE_ID)
          ports:
            - {name: client, containerPort: 7400}
            - {name: peer, containerPort: 7401}
            - {name: https, containerPort: 7402}
          # A pod is not ready before this succeeds, so an update waits for it.
          startupProbe:
            httpGet: {path: /caught-up, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 15
            failureThreshold: 43200
          # With only two zones, ask /serving?keyspace=NAME: see "Two sites" in docs/regions.md.
          readinessProbe:
            httpGet: {path: /ready, port: https, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /health, port: https, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: {cpu: 500m, memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/atoll}
            - {name: config, mountPath: /etc/atoll}
            - {name: tmp, mountPath: /tmp}
            - {name: tls-1, mountPath: /tls/1}
            - {name: tls-2, mountPath: /tls/2}
            - {name: tls-3, mountPath: /tls/3}
      volumes:
        - {name: config, configMap: {name: atoll}}
        - {name: tmp, emptyDir: {}}
        - {name: tls-1, secret: {secretName: atoll-1}}
        - {name: tls-2, secret: {secretName: atoll-2}}
        - {name: tls-3, secret: {secretName: atoll-3}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
