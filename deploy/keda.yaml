# Scales the Deployment in kubernetes.yaml with its backlog, down to zero. See docs/scaling.md.
# Remove `replicas` from that Deployment, and replace `default` in the url below with your namespace.
# Neither a job's deadline nor a task in Celery's own lists starts a pod.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: batchq
spec:
  scaleTargetRef: {name: batchq}
  # At zero, delayed jobs and schedules start late by up to pollingInterval plus the pod's start-up time.
  # Use 1 if they must be punctual, or if a schedule's max_lateness is shorter than that.
  minReplicaCount: 0
  maxReplicaCount: 10
  pollingInterval: 15
  cooldownPeriod: 300
  # While the metrics cannot be read, keep the pods, and run at least one. `behavior` needs KEDA 2.17.
  fallback: {failureThreshold: 3, replicas: 1, behavior: currentReplicasIfHigher}
  triggers:
    # Add one trigger for each queue. The one that needs the most pods decides.
    - type: metrics-api
      metadata:
        url: http://batchq-metrics.default.svc:9464/metrics
        format: prometheus
        valueLocation: batchq_queue_backlog{queue="default"}
        # Jobs per pod, including the running ones. For long jobs, use the number that a pod runs at once.
        targetValue: "20"
---
# Reads the backlog from the store, so that it is known while no pool runs.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: batchq-metrics
spec:
  replicas: 1
  minReadySeconds: 15
  selector:
    matchLabels: {app: batchq-metrics}
  template:
    metadata:
      labels: {app: batchq-metrics}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9464"}
    spec:
      enableServiceLinks: false
      # With the container's securityContext, this meets the `restricted` Pod Security Standard.
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: metrics
          image: registry.example.org/app:1
          # Name the queue of each trigger, so that it is reported even before its first job.
          command: ["/opt/venv/bin/batchq", "metrics", "--host", "$(POD_IP)", "--port", "9464", "-q", "default"]
          env:
            # The kubelet probes this address, which may be IPv4 or IPv6.
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: BATCHQ_URL, valueFrom: {secretKeyRef: {name: batchq, key: url}}}
            - {name: BATCHQ_FALLBACK, value: "false"}
            # The app may set the prefix, or have a transactional outbox. Add the variables that its import needs.
            - {name: BATCHQ_APP, value: "app.tasks:app"}
          ports:
            - {name: metrics, containerPort: 9464}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          resources:
            requests: {cpu: 50m, memory: 128Mi}
            limits: {memory: 512Mi}
          readinessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 10
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 30
            timeoutSeconds: 10
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
---
apiVersion: v1
kind: Service
metadata:
  name: batchq-metrics
spec:
  selector: {app: batchq-metrics}
  ports:
    - {name: metrics, port: 9464, targetPort: metrics}
