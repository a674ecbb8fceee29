# Runs three servers with TLS and authentication, daily backups, Prometheus and Grafana on one
# machine. All ports are published on loopback only. See docs/operations/deployment.md.
name: holdfast

x-process: &process
  image: ${HOLDFAST_IMAGE:-holdfast:local}
  # The `certificates` service builds or pulls the image.
  pull_policy: never
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 65536
  depends_on:
    certificates: { condition: service_completed_successfully }
  logging: &logging
    options: { max-size: 10m, max-file: "5" }

# Each server mounts only its own directory of this volume. The directory does not exist until the
# `certificates` job has run, so `nocopy` keeps Docker from opening it earlier.
x-identity: &identity
  type: volume
  source: nodes
  target: /pki/nodes
  read_only: true

x-server: &server
  <<: *process
  command:
    - server
    - --data-dir=/var/lib/holdfast
    - --listen=0.0.0.0
    # Keep this list when you add servers.
    - --initial-cluster=server-1:7400,server-2:7400,server-3:7400
    - --tls-ca=/pki/nodes/ca.pem
    - --auth
  # A server sets its memory budget to half of this.
  mem_limit: 2g
  # A graceful shutdown takes at most 30 seconds.
  stop_grace_period: 40s
  healthcheck:
    test: [CMD, holdfast, probe, --ca=/pki/nodes/ca.pem, "https://localhost:7400/ready"]
    interval: 5s
    start_period: 10m

x-client: &client
  <<: *process
  environment:
    HOLDFAST_PLACEMENT: https://server-1:7410,https://server-2:7410,https://server-3:7410
    HOLDFAST_ROUTER: https://server-1:7400,https://server-2:7400,https://server-3:7400
    HOLDFAST_CA: /pki/operators/ca.pem
    HOLDFAST_CERT: /pki/operators/operator.pem
    HOLDFAST_CERT_KEY: /pki/operators/operator-key.pem
  # Can set BACKUP_URL and the AWS_* variables.
  env_file: [{ path: backup.env, required: false }]
  # Restores and differential backups need temporary space.
  volumes: ["operators:/pki/operators:ro", "backups:/backups", "/tmp"]

services:
  # Exits once every server has a certificate. No other service mounts the volume with the CA key.
  certificates:
    image: ${HOLDFAST_IMAGE:-holdfast:local}
    build:
      context: ..
      dockerfile: deploy/Dockerfile
      args: [BINARY]
    entrypoint: [make-certificates, /pki/authority, /pki/nodes, /pki/operators]
    command: [server-1, server-2, server-3]
    network_mode: none
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    volumes: ["authority:/pki/authority", "nodes:/pki/nodes", "operators:/pki/operators"]
    logging: *logging

  server-1:
    <<: *server
    hostname: server-1
    environment:
      HOLDFAST_SERVER_NAME: server-1
      HOLDFAST_SERVER_TLS_CERT: /pki/nodes/server-1.pem
      HOLDFAST_SERVER_TLS_KEY: /pki/nodes/server-1-key.pem
    ports: ["127.0.0.1:7400:7400", "127.0.0.1:7410:7410"]
    volumes:
      - server-1:/var/lib/holdfast
      - { <<: *identity, volume: { subpath: server-1, nocopy: true } }

  server-2:
    <<: *server
    hostname: server-2
    environment:
      HOLDFAST_SERVER_NAME: server-2
      HOLDFAST_SERVER_TLS_CERT: /pki/nodes/server-2.pem
      HOLDFAST_SERVER_TLS_KEY: /pki/nodes/server-2-key.pem
    ports: ["127.0.0.1:7401:7400", "127.0.0.1:7411:7410"]
    volumes:
      - server-2:/var/lib/holdfast
      - { <<: *identity, volume: { subpath: server-2, nocopy: true } }

  server-3:
    <<: *server
    hostname: server-3
    environment:
      HOLDFAST_SERVER_NAME: server-3
      HOLDFAST_SERVER_TLS_CERT: /pki/nodes/server-3.pem
      HOLDFAST_SERVER_TLS_KEY: /pki/nodes/server-3-key.pem
    ports: ["127.0.0.1:7402:7400", "127.0.0.1:7412:7410"]
    volumes:
      - server-3:/var/lib/holdfast
      - { <<: *identity, volume: { subpath: server-3, nocopy: true } }

  # Runs admin commands: `docker compose run --rm admin status`.
  admin:
    <<: *client
    profiles: [admin]
    restart: "no"
    command: [status]

  # Docker restarts this service after a failure, and after each day.
  backup:
    <<: *client
    init: true
    entrypoint: [sh, -ec]
    command:
      - |
        holdfast backup create "$${BACKUP_URL:=/backups/holdfast}" --full-every 7d
        holdfast backup prune "$$BACKUP_URL" --older-than 14d
        exec sleep 1d

  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.retention.time=15d]
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../grafana/prometheus:/etc/prometheus/holdfast:ro
      - { <<: *identity, target: /etc/prometheus/pki, volume: { subpath: public, nocopy: true } }
      - prometheus:/prometheus
    depends_on:
      certificates: { condition: service_completed_successfully }
    logging: *logging

  grafana:
    image: grafana/grafana:12.1.1
    restart: unless-stopped
    environment:
      PROMETHEUS_URL: http://prometheus:9090
      DASHBOARDS_DIR: /var/lib/grafana/dashboards/holdfast
      # Anonymous read access is acceptable because the port is published on loopback only.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ../grafana/provisioning:/etc/grafana/provisioning:ro
      - ../grafana/dashboards:/var/lib/grafana/dashboards/holdfast:ro
      - grafana:/var/lib/grafana
    depends_on: [prometheus]
    logging: *logging

volumes:
  authority:
  nodes:
  operators:
  server-1:
  server-2:
  server-3:
  backups:
  prometheus:
  grafana:
