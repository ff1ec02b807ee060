# The fleet on one machine. Make the wheel that the Dockerfile needs, write TEAM_DATABASE_PASSWORD=... and POSTGRES_PASSWORD=...
# into .env, and run:
#   docker compose up --build
# Then, for instance: docker compose exec c1 cleancut status
# Programs on this machine reach https://c1:7401, https://c2:7402 and https://c3:7403, once /etc/hosts has: 127.0.0.1 c1 c2 c3

x-image: &image
  image: team
  pull_policy: never  # the service `keys` builds it
  restart: unless-stopped
  stop_grace_period: 45s  # a worker has 30 s to leave, and coordinators wait for it

x-coordinator: &coordinator
  <<: *image
  environment:
    CLEANCUT_DIR: /keys/cluster
    CLEANCUT_DATA_DIR: /data
  depends_on:
    keys: {condition: service_completed_successfully}

x-worker: &worker
  <<: *image
  environment:
    CLEANCUT_DIR: /worker-keys/worker
    TEAM_LOCAL: /data
    TEAM_DATABASE: postgresql://team:${TEAM_DATABASE_PASSWORD:?set it in .env}@postgres/team
  healthcheck:
    test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:7600/healthz')"]
    interval: 10s
    start_period: 30s
  # Compose stops in the reverse order, so workers leave while the coordinators still run.
  depends_on:
    postgres: {condition: service_healthy}
    c1: {condition: service_started}
    c2: {condition: service_started}
    c3: {condition: service_started}

services:
  # Makes the cluster's keys at the first start, and one that is good only for workers. Only this service has tls/ca.key.
  keys:
    <<: *image
    build: .
    pull_policy: build
    restart: "no"
    command:
      - sh
      - -ec
      - |
        test -d /authority/cluster || cleancut keys init /authority/cluster --cluster team --durability turn --store file:/store \
          --coordinators c1=c1:7500:7400,c2=c2:7500:7400,c3=c3:7500:7400
        test -d /worker-keys/worker || cleancut keys participant 'worker-*' --into /worker-keys/worker --dir /authority/cluster
        tar -C /authority --exclude ca.key -c cluster | tar -C /keys -x
    volumes: [authority:/authority, keys:/keys, worker-keys:/worker-keys, store:/store]

  postgres:
    image: postgres:17
    restart: unless-stopped
    environment:
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?set it in .env}  # the superuser's, which no worker gets
      TEAM_DATABASE_PASSWORD: ${TEAM_DATABASE_PASSWORD:?set it in .env}
    configs:
      - {source: role, target: /docker-entrypoint-initdb.d/team.sql}
    healthcheck:
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, team]
      interval: 2s
      retries: 30
    volumes: [postgres:/var/lib/postgresql/data]

  c1:
    <<: *coordinator
    command: [cleancut, coordinator, --config, /keys/cluster/c1.toml]
    ports: ["127.0.0.1:7401:7400"]
    volumes: [keys:/keys:ro, store:/store, c1:/data]
  c2:
    <<: *coordinator
    command: [cleancut, coordinator, --config, /keys/cluster/c2.toml]
    ports: ["127.0.0.1:7402:7400"]
    volumes: [keys:/keys:ro, store:/store, c2:/data]
  c3:
    <<: *coordinator
    command: [cleancut, coordinator, --config, /keys/cluster/c3.toml]
    ports: ["127.0.0.1:7403:7400"]
    volumes: [keys:/keys:ro, store:/store, c3:/data]

  worker-0:
    <<: *worker
    hostname: worker-0
    volumes: [worker-keys:/worker-keys:ro, store:/store]
  worker-1:
    <<: *worker
    hostname: worker-1
    volumes: [worker-keys:/worker-keys:ro, store:/store]

configs:
  role:
    content: |
      \getenv password TEAM_DATABASE_PASSWORD
      CREATE ROLE team LOGIN PASSWORD :'password';
      CREATE DATABASE team OWNER team;

volumes:
  authority:
  keys:
  worker-keys:
  store:
  postgres:
  c1:
  c2:
  c3:
