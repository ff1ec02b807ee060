# Three coordinators, two workers and a nightly backup. kustomization.yaml says how to begin.
apiVersion: v1
kind: Namespace
metadata:
  name: team
---
apiVersion: v1
kind: Service
metadata:
  name: coordinators
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # they must find each other before any of them is ready
  selector: {app: coordinator}
  ports:
    - {name: api, port: 7400}
    - {name: raft, port: 7500}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: coordinator
spec:
  serviceName: coordinators
  replicas: 3  # another number needs `cleancut coordinators add` or `remove`, too
  podManagementPolicy: Parallel  # none is ready without a quorum
  minReadySeconds: 10  # it catches up before the next one ends
  selector:
    matchLabels: {app: coordinator}
  template:
    metadata:
      labels: {app: coordinator}
    spec:
      terminationGracePeriodSeconds: 45  # it waits up to 30 s for workers that are leaving
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: coordinator}
      containers:
        - name: coordinator
          image: coordinator
          command: [cleancut, coordinator, --config, /keys/$(POD).toml]
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - {name: CLEANCUT_DIR, value: /keys}
            - {name: CLEANCUT_DATA_DIR, value: /data/coordinator}
          envFrom:
            - secretRef: {name: bucket}
          ports:
            - {name: api, containerPort: 7400}
            - {name: raft, containerPort: 7500}
          startupProbe:
            tcpSocket: {port: api}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:  # not /healthz: a restart brings no quorum back
            tcpSocket: {port: api}
            failureThreshold: 6
          readinessProbe:
            httpGet: {port: api, path: /healthz, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: {cpu: 250m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: keys, mountPath: /keys, readOnly: true}
            - {name: data, mountPath: /data}
      volumes:
        - name: keys
          secret:
            secretName: coordinator-keys
            defaultMode: 0440
            items:
              - {key: cleancut.json, path: cleancut.json}
              - {key: cluster.secret, path: cluster.secret}
              - {key: ca.pem, path: tls/ca.pem}
              - {key: coordinator-0.toml, path: coordinator-0.toml}
              - {key: coordinator-0.pem, path: tls/coordinator-0.pem}
              - {key: coordinator-0.key, path: tls/coordinator-0.key}
              - {key: coordinator-1.toml, path: coordinator-1.toml}
              - {key: coordinator-1.pem, path: tls/coordinator-1.pem}
              - {key: coordinator-1.key, path: tls/coordinator-1.key}
              - {key: coordinator-2.toml, path: coordinator-2.toml}
              - {key: coordinator-2.pem, path: tls/coordinator-2.pem}
              - {key: coordinator-2.key, path: tls/coordinator-2.key}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 1Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: coordinator
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: coordinator}
---
apiVersion: v1
kind: Service
metadata:
  name: workers
spec:
  clusterIP: None
  selector: {app: worker}
  ports:
    - {name: host, port: 7600}
---
# A StatefulSet, because a worker's name is its id, and the old process must end before the new one starts.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: worker
spec:
  serviceName: workers
  replicas: 2
  podManagementPolicy: Parallel  # a rollback waits for all of them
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
      securityContext: {runAsNonRoot: true, fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: worker}
      containers:
        - name: worker
          image: team
          env:
            - {name: CLEANCUT_DIR, value: /keys}
            - {name: TEAM_LOCAL, value: /data/worker}
          envFrom:
            - secretRef: {name: bucket}
            - secretRef: {name: database}
          ports:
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
          volumeMounts:
            - {name: keys, mountPath: /keys, readOnly: true}
            - {name: data, mountPath: /data}
      volumes:
        - name: keys
          secret:
            secretName: worker-keys
            defaultMode: 0440
        - name: data  # nothing here is precious: the worker's log is in PostgreSQL
          emptyDir: {}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: worker
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: worker}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: backup
spec:
  schedule: "17 3 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 21600  # one that hangs must not hold up the next
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
          initContainers:  # the epochs come first, so that the dump is not older than they are
            - name: epochs
              image: coordinator
              command:
                - sh
                - -ec
                - |
                  umask 077
                  mkdir -p /tmp/cluster/tls
                  cp /keys/*.json /keys/*.secret /keys/*.toml /tmp/cluster
                  cp /keys/*.pem /keys/*.key /tmp/cluster/tls
                  cleancut backup /backup/cluster --dir /tmp/cluster
              envFrom:
                - secretRef: {name: bucket}
              resources:
                requests: {cpu: 100m, memory: 256Mi}
                limits: {memory: 1Gi}
              securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
              volumeMounts:
                - {name: keys, mountPath: /keys, readOnly: true}
                - {name: backup, mountPath: /backup}
          containers:
            - name: database
              image: postgres:17  # no older than your server
              command:
                - sh
                - -ec
                - |
                  umask 077
                  pg_dump --format custom --file /backup/database.new "$TEAM_DATABASE"
                  mv /backup/database.new /backup/database.dump
              envFrom:
                - secretRef: {name: database}
              resources:
                requests: {cpu: 100m, memory: 128Mi}
                limits: {memory: 1Gi}
              securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
              volumeMounts:
                - {name: backup, mountPath: /backup}
          volumes:
            - name: keys
              secret:
                secretName: coordinator-keys
                defaultMode: 0440
            - name: backup
              persistentVolumeClaim: {claimName: backup}
---
# It holds the cluster's secret. Copy it out of the cluster, too: it would be lost with the namespace.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: backup
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 10Gi}
