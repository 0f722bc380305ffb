# A manager that runs no tasks: for a majority that does not depend on the workers' hosts.
#
#   pip wheel --no-deps --wheel-dir dist .
#   docker build --file packaging/Dockerfile --tag swarmlet dist
#   docker run --detach --name swarmlet --restart unless-stopped --network host \
#     --volume swarmlet:/var/lib/swarmlet swarmlet
#   docker exec swarmlet swarmlet swarm init --availability drain --advertise-addr ADDRESS
#
# No engine's socket and no privileges: the daemon keeps the state, answers and decides.
FROM python:3.15-slim
COPY swarmlet-*.whl /tmp/
RUN pip install --no-cache-dir /tmp/swarmlet-*.whl && rm /tmp/swarmlet-*.whl
VOLUME /var/lib/swarmlet
EXPOSE 2377 2378 7946
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --start-period=60s CMD ["swarmlet", "system", "info"]
ENTRYPOINT ["swarmlet"]
CMD ["daemon", "--runtime", "process"]
