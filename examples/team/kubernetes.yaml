# The fleet in Kubernetes. It needs a PostgreSQL, and the image in a registry. Name your image below,
# write CLEANCUT_DATABASE=postgresql://... into database.env, and run:
#   kubectl create secret generic database --from-env-file database.env
#   kubectl apply -f kubernetes.yaml
# Then, for instance: kubectl exec deployment/worker -- cleancut status
apiVersion: apps/v1
kind: Deployment
metadata:
  name: worker
spec:
  replicas: 2
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}  # an old worker leaves only when a new one is ready
  minReadySeconds: 30  # new code that dies at its first messages stops the rollout at one worker
  selector:
    matchLabels: {app: worker}
  template:
    metadata:
      labels: {app: worker}
    spec:
      terminationGracePeriodSeconds: 45  # after SIGTERM it has 30 s to leave
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: worker}
      containers:
        - name: worker
          image: registry.example/team:1
          envFrom:
            - secretRef: {name: database}
          ports:
            - {name: api, containerPort: 7400}
            - {name: host, containerPort: 7600}
          startupProbe:
            httpGet: {port: host, path: /livez}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:  # five minutes: a handler may hold the event loop, and a restart would only run it again
            httpGet: {port: host, path: /livez}
            timeoutSeconds: 5
            failureThreshold: 30
          readinessProbe:
            httpGet: {port: host, path: /healthz}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 2Gi}  # for the agents that are awake, and up to 256 MiB of messages that wait
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
---
# Web servers that have a token, and not the database's URL, call https://worker:7400.
apiVersion: v1
kind: Service
metadata:
  name: worker
spec:
  selector: {app: worker}
  ports:
    - {name: api, port: 7400}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: worker
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: worker}
