# Runs three placement members, three stores, two routers, Prometheus and Grafana on one machine:
#
#     docker compose -f deploy/compose.yaml up --build
#
# TLS and authentication are enabled. The `certificates` job creates the certificates once and keeps
# them in volumes. Use the `admin` service for admin commands, such as creating the first token:
#
#     docker compose -f deploy/compose.yaml run --rm admin token create --name root --role admin
#
# All ports are published on loopback only:
#     routers     https://localhost:7400 and https://localhost:7401
#     console     https://localhost:7410 (log in with the token)
#     Prometheus  http://127.0.0.1:9090
#     Grafana     http://127.0.0.1:3000
name: holdfast

x-process: &process
  image: ${HOLDFAST_IMAGE:-holdfast:local}
  # The `certificates` service builds or pulls the image.
  pull_policy: never
  restart: unless-stopped
  # Gives a store time to transfer its leaders on shutdown.
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 65536
  depends_on:
    certificates: { condition: service_completed_successfully }
  logging: &logging
    options: { max-size: 10m, max-file: "5" }

# Each process mounts only its own directory of this volume. The directory does not exist until the
# `certificates` job has run, so `nocopy` keeps Docker from opening it earlier.
x-identity: &identity
  type: volume
  source: nodes
  target: /pki/nodes
  read_only: true

x-placement: &placement
  HOLDFAST_PLACEMENT_DATA_DIR: /var/lib/holdfast/data
  HOLDFAST_PLACEMENT_HTTP: 0.0.0.0:7410
  HOLDFAST_PLACEMENT_RPC: 0.0.0.0:7450
  HOLDFAST_PLACEMENT_MEMBERS: placement-1=placement-1:7450,placement-2=placement-2:7450,placement-3=placement-3:7450
  HOLDFAST_PLACEMENT_TLS_CA: /pki/nodes/ca.pem
  HOLDFAST_PLACEMENT_AUTH: "true"
  # Used by the health check.
  HOLDFAST_CA: /pki/nodes/ca.pem
  BOOTSTRAP_MEMBER: placement-1
  CLUSTER: https://placement-2:7410 https://placement-3:7410

x-store: &store
  HOLDFAST_STORE_DATA_DIR: /var/lib/holdfast/data
  HOLDFAST_STORE_HTTP: 0.0.0.0:7420
  HOLDFAST_STORE_RPC: 0.0.0.0:7460
  HOLDFAST_STORE_PLACEMENT: placement-1:7450,placement-2:7450,placement-3:7450
  HOLDFAST_STORE_TLS_CA: /pki/nodes/ca.pem
  # Used by the health check.
  HOLDFAST_CA: /pki/nodes/ca.pem

x-router: &router
  HOLDFAST_ROUTER_HTTP: 0.0.0.0:7400
  HOLDFAST_ROUTER_TLS_CA: /pki/nodes/ca.pem
  HOLDFAST_ROUTER_AUTH: "true"
  # Used by the health check.
  HOLDFAST_CA: /pki/nodes/ca.pem
  HOLDFAST_ROUTER_PLACEMENT: placement-1:7450,placement-2:7450,placement-3:7450

services:
  # Exits once every process has a certificate. No other service mounts the volume with the CA key.
  certificates:
    image: ${HOLDFAST_IMAGE:-holdfast:local}
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    entrypoint: [make-certificates, /pki/authority, /pki/nodes, /pki/operators]
    command: []
    network_mode: none
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    environment:
      MEMBERS: |
        placement placement-1 placement-1
        placement placement-2 placement-2
        placement placement-3 placement-3
        store store-1 store-1
        store store-2 store-2
        store store-3 store-3
        router router-1 router-1
        router router-2 router-2
    volumes: ["authority:/pki/authority", "nodes:/pki/nodes", "operators:/pki/operators"]
    healthcheck: { disable: true }
    logging: *logging

  # Runs admin commands with the operator certificate: `docker compose run --rm admin status`.
  admin:
    <<: *process
    profiles: [admin]
    restart: "no"
    command: [status]
    environment:
      HOLDFAST_PLACEMENT: https://placement-1:7410
      HOLDFAST_ROUTER: https://router-1:7400
      HOLDFAST_CA: /pki/operators/ca.pem
      HOLDFAST_CERT: /pki/operators/operator.pem
      HOLDFAST_CERT_KEY: /pki/operators/operator-key.pem
    # Restores and differential backups need temporary space.
    volumes: ["operators:/pki/operators:ro", "/tmp"]
    healthcheck: { disable: true }

  placement-1:
    <<: *process
    hostname: placement-1
    entrypoint: [bootstrap-or-join]
    command: [placement]
    environment:
      <<: *placement
      HOLDFAST_PLACEMENT_NAME: placement-1
      HOLDFAST_PLACEMENT_TLS_CERT: /pki/nodes/placement-1.pem
      HOLDFAST_PLACEMENT_TLS_KEY: /pki/nodes/placement-1-key.pem
      HOLDFAST_PLACEMENT_ADVERTISE: placement-1:7450
    ports: ["127.0.0.1:7410:7410"]
    volumes:
      - placement-1:/var/lib/holdfast
      - { <<: *identity, volume: { subpath: placement-1, nocopy: true } }

  placement-2:
    <<: *process
    hostname: placement-2
    entrypoint: [bootstrap-or-join]
    command: [placement]
    environment:
      <<: *placement
      HOLDFAST_PLACEMENT_NAME: placement-2
      HOLDFAST_PLACEMENT_TLS_CERT: /pki/nodes/placement-2.pem
      HOLDFAST_PLACEMENT_TLS_KEY: /pki/nodes/placement-2-key.pem
      HOLDFAST_PLACEMENT_ADVERTISE: placement-2:7450
    ports: ["127.0.0.1:7411:7410"]
    volumes:
      - placement-2:/var/lib/holdfast
      - { <<: *identity, volume: { subpath: placement-2, nocopy: true } }

  placement-3:
    <<: *process
    hostname: placement-3
    entrypoint: [bootstrap-or-join]
    command: [placement]
    environment:
      <<: *placement
      HOLDFAST_PLACEMENT_NAME: placement-3
      HOLDFAST_PLACEMENT_TLS_CERT: /pki/nodes/placement-3.pem
      HOLDFAST_PLACEMENT_TLS_KEY: /pki/nodes/placement-3-key.pem
      HOLDFAST_PLACEMENT_ADVERTISE: placement-3:7450
    ports: ["127.0.0.1:7412:7410"]
    volumes:
      - placement-3:/var/lib/holdfast
      - { <<: *identity, volume: { subpath: placement-3, nocopy: true } }

  store-1:
    <<: *process
    hostname: store-1
    command: [store]
    environment:
      <<: *store
      HOLDFAST_STORE_NAME: store-1
      HOLDFAST_STORE_TLS_CERT: /pki/nodes/store-1.pem
      HOLDFAST_STORE_TLS_KEY: /pki/nodes/store-1-key.pem
      HOLDFAST_STORE_ADVERTISE_HTTP: store-1:7420
      HOLDFAST_STORE_ADVERTISE: store-1:7460
    volumes:
      - store-1:/var/lib/holdfast
      - { <<: *identity, volume: { subpath: store-1, nocopy: true } }

  store-2:
    <<: *process
    hostname: store-2
    command: [store]
    environment:
      <<: *store
      HOLDFAST_STORE_NAME: store-2
      HOLDFAST_STORE_TLS_CERT: /pki/nodes/store-2.pem
      HOLDFAST_STORE_TLS_KEY: /pki/nodes/store-2-key.pem
      HOLDFAST_STORE_ADVERTISE_HTTP: store-2:7420
      HOLDFAST_STORE_ADVERTISE: store-2:7460
    volumes:
      - store-2:/var/lib/holdfast
      - { <<: *identity, volume: { subpath: store-2, nocopy: true } }

  store-3:
    <<: *process
    hostname: store-3
    command: [store]
    environment:
      <<: *store
      HOLDFAST_STORE_NAME: store-3
      HOLDFAST_STORE_TLS_CERT: /pki/nodes/store-3.pem
      HOLDFAST_STORE_TLS_KEY: /pki/nodes/store-3-key.pem
      HOLDFAST_STORE_ADVERTISE_HTTP: store-3:7420
      HOLDFAST_STORE_ADVERTISE: store-3:7460
    volumes:
      - store-3:/var/lib/holdfast
      - { <<: *identity, volume: { subpath: store-3, nocopy: true } }

  router-1:
    <<: *process
    hostname: router-1
    command: [router]
    environment:
      <<: *router
      HOLDFAST_ROUTER_NAME: router-1
      HOLDFAST_ROUTER_ADVERTISE: router-1:7400
      HOLDFAST_ROUTER_TLS_CERT: /pki/nodes/router-1.pem
      HOLDFAST_ROUTER_TLS_KEY: /pki/nodes/router-1-key.pem
    ports: ["127.0.0.1:7400:7400"]
    volumes:
      - { <<: *identity, volume: { subpath: router-1, nocopy: true } }

  router-2:
    <<: *process
    hostname: router-2
    command: [router]
    environment:
      <<: *router
      HOLDFAST_ROUTER_NAME: router-2
      HOLDFAST_ROUTER_ADVERTISE: router-2:7400
      HOLDFAST_ROUTER_TLS_CERT: /pki/nodes/router-2.pem
      HOLDFAST_ROUTER_TLS_KEY: /pki/nodes/router-2-key.pem
    ports: ["127.0.0.1:7401:7400"]
    volumes:
      - { <<: *identity, volume: { subpath: router-2, nocopy: true } }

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
  placement-1:
  placement-2:
  placement-3:
  store-1:
  store-2:
  store-3:
  prometheus:
  grafana:
