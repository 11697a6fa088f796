# The migration and the workers of the shop. Create the secret first:
#   kubectl create secret generic shop --from-file=DATABASE_URL=./database-url
---
# Apply this Job and wait for it before you update the Deployment. Each version needs a new name, because you can't
# change the image of a Job.
apiVersion: batch/v1
kind: Job
metadata:
  name: shop-migrate-1.0.0
  labels:
    app.kubernetes.io/name: shop-migrate
spec:
  backoffLimit: 3
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        app.kubernetes.io/name: shop-migrate
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: migrate
          image: registry.example.com/shop:1.0.0
          args: [migrate]
          env:
            - name: DATABASE_URL_FILE
              value: /run/secrets/shop/DATABASE_URL
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: secrets
              mountPath: /run/secrets/shop
              readOnly: true
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: tmp
          emptyDir: {}
        - name: secrets
          secret:
            secretName: shop
            defaultMode: 0440
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-worker
  labels:
    app.kubernetes.io/name: shop-worker
spec:
  replicas: 3
  selector:
    matchLabels:
      app.kubernetes.io/name: shop-worker
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  template:
    metadata:
      labels:
        app.kubernetes.io/name: shop-worker
    spec:
      # QUEUE_SHUTDOWN_GRACE plus 15 seconds. The default of 30 is too short.
      terminationGracePeriodSeconds: 45
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: worker
          image: registry.example.com/shop:1.0.0
          args: [run, "jobs:queue", --log-format, json]
          env:
            - name: QUEUE_WORKERS
              value: "8"
            - name: QUEUE_SHUTDOWN_GRACE
              value: 30s
            # Probes come from outside the pod, so the worker has to listen on all addresses.
            - name: QUEUE_LISTEN_ADDRESS
              value: 0.0.0.0:8090
            - name: QUEUE_ALLOW_PUBLIC
              value: "1"
            - name: DATABASE_URL_FILE
              value: /run/secrets/shop/DATABASE_URL
          ports:
            - name: service
              containerPort: 8090
          # This returns 503 while the database is down. A rollout then waits, but no worker is restarted.
          readinessProbe:
            httpGet:
              path: /healthz
              port: service
            periodSeconds: 5
            timeoutSeconds: 4
          # This responds as long as the supervisor runs, which replaces crashed processes.
          livenessProbe:
            httpGet:
              path: /metrics
              port: service
            initialDelaySeconds: 30
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          resources:
            requests:
              cpu: 250m
              memory: 256Mi
            limits:
              memory: 512Mi # two processes run during a replacement
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: secrets
              mountPath: /run/secrets/shop
              readOnly: true
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: tmp
          emptyDir: {}
        - name: secrets
          secret:
            secretName: shop
            defaultMode: 0440
