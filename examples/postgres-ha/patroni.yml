scope: db

etcd3:
  hosts: etcd1:2379,etcd2:2379,etcd3:2379
  protocol: https
  cacert: &cert /run/secrets/cert
  cert: *cert
  key: &key /run/secrets/key
restapi: {listen: "0.0.0.0:8008", verify_client: required, cafile: *cert, certfile: *cert, keyfile: *key}
ctl: {cacert: *cert, certfile: *cert, keyfile: *key}

# Read only at the very first start. Later: patronictl edit-config
bootstrap:
  initdb: [data-checksums, {encoding: UTF8}]
  post_bootstrap: psql -v ON_ERROR_STOP=1 -f /etc/ha/init.sql
  dcs:
    ttl: 20
    loop_wait: 2
    retry_timeout: 9
    # A commit is acknowledged only when a standby has it too.
    synchronous_mode: quorum
    synchronous_mode_strict: true
    failsafe_mode: true
    postgresql: {use_pg_rewind: true}

postgresql:
  listen: 0.0.0.0:5432
  data_dir: /var/lib/postgresql/data/pg
  basebackup: {checkpoint: fast}
  authentication: {superuser: {username: postgres}, replication: {username: replicator}}
  pg_hba:
    - local all all trust
    - host all all all scram-sha-256
    - host replication replicator all scram-sha-256
