# A manager that runs no tasks: for a majority that does not depend on the workers' hosts.
#
#   swarmlet system bundle /tmp/bundle     # with --arch aarch64 for 64-bit Arm
#   docker build --file packaging/Dockerfile --tag swarmlet /tmp/bundle
#   docker run --detach --name swarmlet --restart unless-stopped --network host \
#     --volume swarmlet:/var/lib/swarmlet swarmlet
#   docker exec swarmlet swarmlet swarm init --availability drain --advertise-addr ADDRESS
#
# No engine's socket and no privileges: the daemon keeps the state, answers and decides.
ARG BASE=debian:13-slim

# A stage of its own keeps the archives out of the image.
FROM $BASE AS release
COPY . /bundle/
RUN sh /bundle/bootstrap.sh unpack /bundle

FROM $BASE
# The release has no certificate authorities of its own.
RUN [ -e /etc/ssl/certs/ca-certificates.crt ] || { apt-get update && \
    apt-get install -y --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/*; }
COPY --from=release /opt/swarmlet /opt/swarmlet
RUN ln -s /opt/swarmlet/releases/*/bin/swarmlet /usr/local/bin/swarmlet && swarmlet --version
VOLUME /var/lib/swarmlet
EXPOSE 2377 2378 7946
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --start-period=60s CMD ["swarmlet", "system", "info"]
ENTRYPOINT ["swarmlet"]
CMD ["daemon", "--runtime", "process"]
