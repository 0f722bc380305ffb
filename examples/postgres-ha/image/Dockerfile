FROM postgres:17-trixie
RUN apt-get update \
 && apt-get install -y --no-install-recommends patroni python3-etcd etcd-server etcd-client curl \
 && rm -rf /var/lib/apt/lists/*
USER postgres
ENTRYPOINT []
# PostgreSQL's image has SIGINT, which a script that waits ignores.
STOPSIGNAL SIGTERM
