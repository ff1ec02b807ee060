# The fleet on one machine. Make the wheel that the Dockerfile needs, write TEAM_DATABASE_PASSWORD=... and POSTGRES_PASSWORD=...
# into .env, with letters and digits only, and run:
#   docker compose up --build
# Then, for instance: docker compose exec worker cleancut status

services:
  worker:
    build: .
    restart: unless-stopped
    deploy: {replicas: 2}
    stop_grace_period: 45s  # a worker has 30 s to leave
    environment:
      CLEANCUT_DATABASE: postgresql://team:${TEAM_DATABASE_PASSWORD:?set it in .env}@postgres/team
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:7600/healthz')"]
      interval: 10s
      start_period: 30s
    # Compose stops in the reverse order, so workers leave while the database still runs.
    depends_on:
      postgres: {condition: service_healthy}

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

configs:
  role:
    content: |
      \getenv password TEAM_DATABASE_PASSWORD
      CREATE ROLE team LOGIN PASSWORD :'password';
      CREATE DATABASE team OWNER team;

volumes:
  postgres:
