name: kv

services:
  etcd:
    build: image
    image: etcd-member
    hostname: "etcd{{.Task.Slot}}"
    command:
      - sh
      - -c
      - >-
        exec etcd --name $$HOSTNAME --initial-advertise-peer-urls http://$$HOSTNAME:2380
        --advertise-client-urls http://$$HOSTNAME:2379
    environment:
      ETCD_DATA_DIR: /data/etcd
      ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
    volumes: ["data:/data"]
    restart: always
    healthcheck:
      # A member answers this once it has joined the others, and goes on answering if they are lost.
      test: [CMD, etcdctl, --command-timeout=20s, get, --consistency=s, health]
      interval: 5s
      start_period: 10m
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 1}  # which also gives each replica its own volume
      update_config: {monitor: 30s}
    x-swarmlet:
      max_unavailable: 1

volumes:
  data:
