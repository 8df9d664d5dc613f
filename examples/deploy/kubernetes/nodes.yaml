apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: collect-node
spec:
  serviceName: collect-mesh
  replicas: 3
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: { app: collect-node }
  template:
    metadata:
      labels: { app: collect-node }
      annotations: # nodes encrypt these ports themselves, so a sidecar leaves them alone
        traffic.sidecar.istio.io/excludeInboundPorts: "8701,8702,8703"
        traffic.sidecar.istio.io/excludeOutboundPorts: "8701,8702,8703"
        config.linkerd.io/skip-inbound-ports: "8701-8703"
        config.linkerd.io/skip-outbound-ports: "8701-8703"
    spec:
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      enableServiceLinks: false # their variables would begin with COLLECT_ too
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: collect-node }
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: collect-node }
      containers:
        - name: node
          image: collect-node
          env:
            - name: COLLECT_NODE__NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: COLLECT_HTTP__BIND
              value: 0.0.0.0:8700
            - name: COLLECT_HTTP__INSECURE # network.yaml closes the port to other namespaces
              value: "true"
            - name: COLLECT_MESH__KEY_FILE
              value: /etc/collect-node/cluster.key
            - name: COLLECT_MESH__SEEDS
              value: collect-mesh
            - name: COLLECT_RESOURCES__WORKERS # the defaults follow the host, not the limits below
              value: "2"
            - name: COLLECT_RESOURCES__WORKER_MEMORY
              value: 768MiB
          lifecycle:
            preStop: # the service needs a moment until it sends no more requests here
              exec: { command: [sleep, "5"] }
          ports:
            - { name: http, containerPort: 8700 }
            - { name: gossip, containerPort: 8701 }
            - { name: bulk, containerPort: 8702 }
            - { name: join, containerPort: 8703 }
          startupProbe:
            httpGet: { path: /healthz, port: http }
            failureThreshold: 60
            periodSeconds: 5
          livenessProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 5
          resources:
            requests: { cpu: 250m, memory: 512Mi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: work, mountPath: /work }
            - { name: tmp, mountPath: /tmp }
            - { name: key, mountPath: /etc/collect-node, readOnly: true }
      volumes:
        - name: work # for tasks with files, use a volume that all nodes can write, and set roots.default.shared
          emptyDir: {}
        - name: tmp
          emptyDir: {}
        - name: key
          secret: { secretName: collect-node, defaultMode: 0440 }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: collect-node
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: collect-node }
