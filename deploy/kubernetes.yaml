# A Deployment of worker pools. See docs/deploy.md.
#
# Unless it loads a table, a feed keeps its keys in a folder that every pod must share, and that must outlast them. If your
# app has one, remove each "## " below, and pass state_dir="/var/lib/feeds" to app.feed. See docs/feeds.md.
## apiVersion: v1
## kind: PersistentVolumeClaim
## metadata:
##   name: batchq-feeds
## spec:
##   # Choose a storage class that has this mode and supports file locks.
##   accessModes: [ReadWriteMany]
##   resources:
##     requests: {storage: 5Gi}
## ---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: batchq
spec:
  replicas: 2
  # An old pod is stopped only after its replacement has been ready for this long.
  minReadySeconds: 15
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 25%}
  selector:
    matchLabels: {app: batchq}
  template:
    metadata:
      labels: {app: batchq}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9464"}
    spec:
      # Must exceed shutdown_timeout (25 s) plus the final grace period. A killed pod's jobs wait for their leases.
      terminationGracePeriodSeconds: 40
      enableServiceLinks: false
      # With the container's securityContext, this meets the `restricted` Pod Security Standard.
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
        ## fsGroup: 10001
      containers:
        - name: worker
          image: registry.example.org/app:1
          # `command` would replace the image's entry point, which raises the limit of open files.
          args: ["/opt/venv/bin/batchq", "start", "app.tasks:app"]
          env:
            - {name: BATCHQ_URL, valueFrom: {secretKeyRef: {name: batchq, key: url}}}
            # Without a CPU limit, the default would be the host's CPU count.
            - {name: BATCHQ_PROCESSES, value: "2"}
            - {name: BATCHQ_PID_FILE, value: /run/batchq/master.pid}
            - {name: BATCHQ_LOG_FORMAT, value: json}
            # There is no persistent volume for a spool, so enqueues raise an error during an outage.
            - {name: BATCHQ_FALLBACK, value: "false"}
            # The kubelet probes this address, which may be IPv4 or IPv6.
            - {name: BATCHQ_METRICS_HOST, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: BATCHQ_METRICS_PORT, value: "9464"}
          ports:
            - {name: metrics, containerPort: 9464}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          resources:
            requests: {cpu: "2", memory: 512Mi}
            # Near this limit, the master kills the largest worker, before Kubernetes kills every job in the container.
            limits: {memory: 1Gi}
          # Passes only while a worker is up and the store answers, so a broken image stops the rollout.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 10
          # These two restart the container, so they pass during a Redis outage. The app's import may take 5 minutes.
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 60
          livenessProbe:
            exec: {command: ["/opt/venv/bin/batchq", "ping"]}
            periodSeconds: 30
            timeoutSeconds: 10
          volumeMounts:
            - {name: run, mountPath: /run/batchq}
            - {name: tmp, mountPath: /tmp}
            ## - {name: feeds, mountPath: /var/lib/feeds}
      volumes:
        # Survives container restarts, so that the next master can recover a killed master's jobs.
        - {name: run, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
        ## - {name: feeds, persistentVolumeClaim: {claimName: batchq-feeds}}
