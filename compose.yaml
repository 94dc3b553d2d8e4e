# Three stores on one machine, each in a zone of its own, with TLS and a root token. See docs/start/containers.md.
#
#   make image
#   docker compose up --wait
name: flaredb

x-container: &container
  image: flaredb:latest
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

x-store: &store
  <<: *container
  restart: unless-stopped
  depends_on:
    secrets:
      condition: service_completed_successfully
  tmpfs: [/tmp]
  environment: &environment
    FLAREDB_STORE__ID: auto
    FLAREDB_CLUSTER__JOIN: store1:50051,store2:50051,store3:50051
    FLAREDB_CLUSTER__BOOTSTRAP_EXPECT: "3"
    # By default, each store would take a quarter of the machine's memory.
    FLAREDB_STORAGE__MEMORY: 512MiB
    FLAREDB_RESP__SENTINEL_ADDR: 0.0.0.0:26379
    FLAREDB_RESP__CLUSTER_ADDR: 0.0.0.0:7379
    FLAREDB_TLS__CA: /etc/flaredb/credentials/ca.crt
    FLAREDB_TLS__CERT: /etc/flaredb/store.pem
    FLAREDB_TLS__KEY: /etc/flaredb/store.pem
    FLAREDB_AUTH__ROOT_TOKEN_FILE: /etc/flaredb/credentials/root.token
    # For `docker compose exec store1 flaredb ...`.
    FLAREDB_TLS_CA: /etc/flaredb/credentials/ca.crt
    FLAREDB_TOKEN_FILE: /etc/flaredb/credentials/root.token

services:
  # Creates the CA, the stores' certificate and the root token if they are missing, and exits.
  secrets:
    <<: *container
    entrypoint: [flaredb-secrets]
    network_mode: none
    healthcheck:
      disable: true
    environment:
      HOSTS: store1,store2,store3,localhost,127.0.0.1
    volumes: ["authority:/var/lib/flaredb", "secrets:/etc/flaredb"]

  # The ports are gRPC, HTTP with the console, Redis, Sentinel and Cluster. 6379 stays free for the server that you import from.
  # The stores announce the published ports, for clients on the host. deploy/container/compose.internal.yaml is for clients in containers.
  store1:
    <<: *store
    environment:
      <<: *environment
      FLAREDB_STORE__ZONE: a
      FLAREDB_RESP__ADVERTISE_ADDR: ${ANNOUNCED_HOST:-127.0.0.1}:6381
      FLAREDB_RESP__SENTINEL_ADVERTISE_ADDR: ${ANNOUNCED_HOST:-127.0.0.1}:26381
      FLAREDB_RESP__CLUSTER_ADVERTISE_ADDR: ${ANNOUNCED_HOST:-127.0.0.1}:7381
    ports: ["127.0.0.1:50051:50051", "127.0.0.1:50061:50061", "127.0.0.1:6381:6379", "127.0.0.1:26381:26379", "127.0.0.1:7381:7379"]
    volumes: ["store1:/var/lib/flaredb", "secrets:/etc/flaredb:ro"]
  store2:
    <<: *store
    environment:
      <<: *environment
      FLAREDB_STORE__ZONE: b
      FLAREDB_RESP__ADVERTISE_ADDR: ${ANNOUNCED_HOST:-127.0.0.1}:6382
      FLAREDB_RESP__SENTINEL_ADVERTISE_ADDR: ${ANNOUNCED_HOST:-127.0.0.1}:26382
      FLAREDB_RESP__CLUSTER_ADVERTISE_ADDR: ${ANNOUNCED_HOST:-127.0.0.1}:7382
    ports: ["127.0.0.1:50052:50051", "127.0.0.1:50062:50061", "127.0.0.1:6382:6379", "127.0.0.1:26382:26379", "127.0.0.1:7382:7379"]
    volumes: ["store2:/var/lib/flaredb", "secrets:/etc/flaredb:ro"]
  store3:
    <<: *store
    environment:
      <<: *environment
      FLAREDB_STORE__ZONE: c
      FLAREDB_RESP__ADVERTISE_ADDR: ${ANNOUNCED_HOST:-127.0.0.1}:6383
      FLAREDB_RESP__SENTINEL_ADVERTISE_ADDR: ${ANNOUNCED_HOST:-127.0.0.1}:26383
      FLAREDB_RESP__CLUSTER_ADVERTISE_ADDR: ${ANNOUNCED_HOST:-127.0.0.1}:7383
    ports: ["127.0.0.1:50053:50051", "127.0.0.1:50063:50061", "127.0.0.1:6383:6379", "127.0.0.1:26383:26379", "127.0.0.1:7383:7379"]
    volumes: ["store3:/var/lib/flaredb", "secrets:/etc/flaredb:ro"]

volumes:
  authority:
  secrets:
  store1:
  store2:
  store3:
