# Makes the stores of compose.yaml announce their service names, for Sentinel and Cluster clients in other containers.
# Copy it to compose.override.yaml, beside that file. See docs/start/containers.md.
services:
  store1:
    environment:
      FLAREDB_RESP__ADVERTISE_ADDR: store1
      FLAREDB_RESP__SENTINEL_ADVERTISE_ADDR: store1
      FLAREDB_RESP__CLUSTER_ADVERTISE_ADDR: store1
  store2:
    environment:
      FLAREDB_RESP__ADVERTISE_ADDR: store2
      FLAREDB_RESP__SENTINEL_ADVERTISE_ADDR: store2
      FLAREDB_RESP__CLUSTER_ADVERTISE_ADDR: store2
  store3:
    environment:
      FLAREDB_RESP__ADVERTISE_ADDR: store3
      FLAREDB_RESP__SENTINEL_ADVERTISE_ADDR: store3
      FLAREDB_RESP__CLUSTER_ADVERTISE_ADDR: store3
