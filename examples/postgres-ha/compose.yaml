name: pg

x-member: &member
  build: image
  image: pg-member
  init: true
  restart: always
  deploy: &apart
    replicas: 3
    placement: {max_replicas_per_node: 1}  # which also gives each replica its own volume

# A rollout waits until a member has rejoined. After that its check always passes: it depends on the other
# members, whose outage must not get this one replaced. The first copy of a large database takes hours.
x-check: &check
  interval: 2s
  start_period: 24h

services:
  etcd:
    <<: *member
    hostname: "etcd{{.Task.Slot}}"
    command: [sh, /etc/ha/etcd.sh]
    environment:
      ETCDCTL_CACERT: /run/secrets/cert
      ETCDCTL_CERT: /run/secrets/cert
      ETCDCTL_KEY: /run/secrets/key
    secrets: [cert, key]
    volumes: ["etcd:/var/lib/postgresql/data", "./etcd.sh:/etc/ha/etcd.sh:ro"]
    healthcheck:
      <<: *check
      test: test -e /tmp/up || { etcdctl --endpoints https://localhost:2379 endpoint health && touch /tmp/up; }
    deploy:
      <<: *apart
      labels: {swarmlet.no-backup: /var/lib/postgresql/data}  # Patroni fills an empty etcd again
    x-swarmlet: {max_unavailable: 1}

  db:
    <<: *member
    hostname: "db{{.Task.Slot}}"
    command:
      - bash
      - -c
      - >-
        PATRONI_NAME=$$HOSTNAME PATRONI_RESTAPI_CONNECT_ADDRESS=$$HOSTNAME:8008
        PATRONI_POSTGRESQL_CONNECT_ADDRESS=$$HOSTNAME:5432 exec patroni /etc/ha/patroni.yml
    environment:
      PATRONICTL_CONFIG_FILE: /etc/ha/patroni.yml
    secrets:
      - cert
      - key
      - app_password
      - source: admin_password
        x-swarmlet: {env: [PATRONI_SUPERUSER_PASSWORD, PATRONI_REPLICATION_PASSWORD, PGPASSWORD]}
    volumes:
      - db:/var/lib/postgresql/data
      - ./patroni.yml:/etc/ha/patroni.yml:ro
      - ./init.sql:/etc/ha/init.sql:ro
    healthcheck:
      <<: *check
      test: >-
        test -e /tmp/up || { curl -fsS --cacert /run/secrets/cert --cert /run/secrets/cert --key /run/secrets/key
        https://localhost:8008/readiness && touch /tmp/up; }
    stop_grace_period: 1m
    x-swarmlet:
      max_unavailable: 1
      backup:
        cron: "0 3 * * *"
        command: pg_dump --clean --if-exists "host=db1,db2,db3 dbname=app target_session_attrs=primary connect_timeout=2"

volumes: {etcd: {}, db: {}}

secrets:
  admin_password: {file: secrets/admin_password}
  app_password: {file: secrets/app_password}
  cert: {file: secrets/cert.pem}
  key: {file: secrets/key.pem}
