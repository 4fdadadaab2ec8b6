# A Deployment of worker pools. See docs/deploy.md.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: batchq
spec:
  replicas: 2
  selector:
    matchLabels: {app: batchq}
  template:
    metadata:
      labels: {app: batchq}
    spec:
      # Must exceed shutdown_timeout (25 s) plus the final grace period. A killed pod's jobs wait for their leases.
      terminationGracePeriodSeconds: 40
      containers:
        - name: worker
          image: registry.example.org/app:1
          command: ["/opt/venv/bin/batchq", "start", "app.tasks:app"]
          env:
            - {name: BATCHQ_URL, valueFrom: {secretKeyRef: {name: batchq, key: url}}}
            # Without a CPU limit, the default would be the host's CPU count.
            - {name: BATCHQ_PROCESSES, value: "2"}
            - {name: BATCHQ_PID_FILE, value: /run/batchq/master.pid}
            - {name: BATCHQ_LOG_FORMAT, value: json}
            # There is no persistent volume for a spool, so enqueues raise an error during an outage.
            - {name: BATCHQ_FALLBACK, value: "false"}
          resources:
            requests: {cpu: "2", memory: 512Mi}
            limits: {memory: 1Gi}
          # This passes during a Redis outage, which a restart would not fix.
          livenessProbe:
            exec: {command: ["/opt/venv/bin/batchq", "ping"]}
            initialDelaySeconds: 30
            periodSeconds: 30
            timeoutSeconds: 10
          volumeMounts:
            - {name: run, mountPath: /run/batchq}
      volumes:
        # Survives container restarts, so that the next master can recover a killed master's jobs.
        - {name: run, emptyDir: {}}
