version: "3.8"
services:
  db:
    image: shop:1
    command: [sleep, "3600"]
    stop_signal: SIGKILL
    volumes: ["data:/data"]
    networks: [back]
    secrets: [key]
    deploy:
      placement: {constraints: [node.labels.disk==ssd]}
  web:
    image: shop:1
    command: sleep 3600
    stop_grace_period: 1s
    environment: {B: "2", A: "1"}
    ports: ["8080:80", {target: 81, published: 8081, mode: host}]
    networks: {default: {}, back: {aliases: [site]}}
    secrets: [{source: key, target: /www/key, mode: 0400}]
    configs: [motd]
    labels: {tier: front}
    extra_hosts: ["mail:192.0.2.1"]
    logging: {driver: json-file, options: {max-size: 1m}}
    healthcheck: {test: "true", interval: 1s}
    volumes: ["/etc/hostname:/host:ro", {type: tmpfs, target: /scratch}]
    deploy:
      update_config: {parallelism: 2, delay: 1s}
      rollback_config: {order: start-first}
      restart_policy: {condition: on-failure}
      resources: {limits: {memory: 64M}}
  agent:
    image: shop:1
    command: sleep 3600
    stop_grace_period: 1s
    dns: [192.0.2.53]
    cap_add: [NET_ADMIN]
    deploy: {mode: global, endpoint_mode: dnsrr, restart_policy: {delay: 2s}}
networks: {back: {attachable: true}}
volumes: {data: {}}
secrets: {key: {file: key}}
configs: {motd: {file: motd}}
