# The fleet in Kubernetes. It needs a bucket, a PostgreSQL, and the image in a registry.
#
# 1. With the bucket's credentials in your environment, make the keys:
#      at=coordinators.team.svc.cluster.local:7500:7400
#      cleancut keys init ./cluster --cluster team --durability turn --store s3://BUCKET/team --coordinators \
#        coordinator-0=coordinator-0.$at,coordinator-1=coordinator-1.$at,coordinator-2=coordinator-2.$at
#      cleancut keys participant 'worker-*' --into ./worker-keys --dir ./cluster
# 2. Write AWS_ACCESS_KEY_ID=..., AWS_SECRET_ACCESS_KEY=... and AWS_REGION=... into bucket.env,
#    and TEAM_DATABASE=postgresql://... into database.env.
# 3. Name your image below, twice. Then: kubectl apply -k .
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: team
resources: [kubernetes.yaml]
images:
  - {name: team, newName: registry.example/team, newTag: "1"}  # the workers: a deploy changes this tag
  - {name: coordinator, newName: registry.example/team, newTag: "1"}  # this one changes only with Cleancut's version
secretGenerator:
  - name: bucket
    envs: [bucket.env]
  - name: database
    envs: [database.env]
  - name: coordinator-keys  # without tls/ca.key, which stays with you
    files:
      - cluster/cleancut.json
      - cluster/cluster.secret
      - cluster/coordinator-0.toml
      - cluster/coordinator-1.toml
      - cluster/coordinator-2.toml
      - cluster/tls/ca.pem
      - cluster/tls/coordinator-0.pem
      - cluster/tls/coordinator-0.key
      - cluster/tls/coordinator-1.pem
      - cluster/tls/coordinator-1.key
      - cluster/tls/coordinator-2.pem
      - cluster/tls/coordinator-2.key
  - name: worker-keys  # without the cluster's secret
    files:
      - worker-keys/ca.pem
      - worker-keys/cleancut.json
      - worker-keys/participant.key
