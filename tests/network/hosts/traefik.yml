# As in the tutorials for Traefik on Docker Swarm.
services:
  traefik:
    image: traefik:v3
    command:
      - --providers.swarm.endpoint=unix:///var/run/docker.sock
      - --providers.swarm.exposedByDefault=false
      - --entrypoints.web.address=:80
    ports:
      - 80:80
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock:ro
    networks: [proxy]
    deploy:
      placement:
        constraints: [node.role == manager]
  whoami:
    image: traefik/whoami
    networks: [proxy]
    deploy:
      labels:
        - traefik.enable=true
        - traefik.http.routers.whoami.rule=Host(`whoami.localhost`)
        - traefik.http.services.whoami.loadbalancer.server.port=80
networks:
  proxy:
    driver: overlay
