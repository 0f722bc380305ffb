"""What is typed, and which flags have no place in it.

One command of `docker` a line, without its first word. A line that begins with `worker:` is for the second
node, the others are for the first. `NAME=` before a command keeps what it prints, `<<< TEXT` after it is its
input, and `unordered:` says that the lines of the answer may come in any order. Beside commands there are

    wait SERVICE      until it has all of its tasks, or none where it wants none
    settled SERVICE   until it has given up
    gone SERVICE      until no container of a removed service is left
    ready NODE        until it is ready, and reachable if it manages
    down NODE         until the swarm knows that it is
    rotated           until the rotation of the root certificate has ended
"""

from typing import Final

FILES: Final = {
    "compose.yml": """
version: "3.8"
services:
  web:
    image: ${IMAGE}
    command: [sleep, "3600"]
    stop_grace_period: 1s
    environment: {COLOUR: green}
    secrets: [key]
    configs: [{source: motd, target: /etc/motd}]
    networks: [front]
    deploy: &here {replicas: 1, labels: {tier: web}, placement: {constraints: [node.role == manager]}}
  db:
    image: ${IMAGE}
    command: [sleep, "3600"]
    stop_grace_period: 1s
    networks: {front: {aliases: [store]}}
    deploy: *here
networks:
  front:
    labels: {a: b}
secrets:
  key: {file: ./key}
configs:
  motd: {file: ./motd}
""",
    "smaller.yml": """
version: "3.8"
services:
  web:
    image: ${IMAGE}
    command: [sleep, "3600"]
    stop_grace_period: 1s
    networks: [front]
networks:
  front:
    labels: {a: b}
""",
    "key": "data",
    "motd": "hello\n",
    "variables": "SIZE=large\n",
}

SECRETS_AND_CONFIGS: Final = """
secret create --label a=b key key
secret create --label c=d -l e=f other - <<< data
secret create --template-driver golang templated key
secret create --driver nothing driven
secret create key key
secret create ä key
secret create empty - <<<
secret ls
secret ls --filter label=a=b --filter name=key --format '{{.Name}} {{.Labels}} {{.Driver}}'
secret ls --quiet -f name=o
secret ls --format json
secret ls --filter nothing=1
secret inspect key other
secret inspect --pretty key
secret inspect --format '{{json .Spec}}' key
secret inspect none
secret rm other none
config create --label a=b motd motd
config create -l c=d other - <<< data
config create --template-driver golang templated motd
config create motd motd
config create empty - <<<
config ls
config ls --filter label=a --format '{{.Name}} {{.Labels}} {{.CreatedAt}}'
config ls --quiet --filter id=nothing
config inspect motd
config inspect --pretty motd
config inspect --format '{{.Spec.Name}}' motd none
config rm other none
"""

NETWORKS: Final = """
network create --driver overlay --attachable --label a=b --opt o=p --subnet 10.61.0.0/24 \
--gateway 10.61.0.1 --ip-range 10.61.0.128/25 front
network create -d overlay --internal --scope swarm --subnet 10.62.0.0/24 back
network create --driver overlay --subnet 10.63.0.0/24 --aux-address host=10.63.0.9 aux
network create --driver overlay front
network create --driver overlay --ipam-driver nothing driven
network create --driver overlay --ipam-opt a=b options
network create --driver overlay --ingress second-ingress
network create --driver overlay --ipv4=false nothing
network create --driver nothing nothing
network create --driver overlay --subnet nonsense nothing
network create --driver overlay --config-only template
network create --config-only --subnet 10.65.0.0/24 template
network create --config-from template copied
network create --driver bridge --ipv6 --subnet 10.64.0.0/24 --subnet fd64::/64 here
network ls
network ls --filter scope=swarm --filter driver=overlay --format '{{.Name}} {{.Driver}} {{.Labels}}'
network ls --no-trunc --quiet --filter name=front
network ls --filter dangling=true --filter label=a=b --format '{{.Name}}'
network ls --filter type=custom --filter scope=swarm --format json
network ls --filter nothing=1
network inspect front
network inspect back aux
network inspect ingress
network inspect --format '{{.Name}} {{.Attachable}} {{json .IPAM}}' front
network inspect --verbose back
network inspect none
network inspect host
BOX=run --detach --network front --name box $IMAGE sleep 3600
network inspect --format '{{len .Containers}}' front
FRONT=network inspect --format '{{.Id}}' front
inspect --format '{{range .NetworkSettings.Networks}}{{.NetworkID}}{{end}}' box
ps --filter network=$FRONT --format '{{.Names}} {{.Networks}}'
events --since 1m --until=-1s --filter network=$FRONT --filter event=connect
network connect --alias here --driver-opt x=y --ip 10.64.0.77 here box
network disconnect here box
network connect --link-local-ip 169.254.7.7 --gw-priority 1 here box
network disconnect --force here box
network connect --ip6 fd64::77 here box
network disconnect here box
network connect --link box:b back box
network connect none box
network connect front none
network disconnect here box
network rm front
rm --force box
network rm back here copied template none
network rm --force none
network prune --force --filter label=nothing
unordered: network prune --force
run --volume /anonymous --name box $IMAGE true
rm box
system prune --force --volumes
network ls --filter type=custom --format '{{.Name}}'
"""

SERVICES: Final = """
network create --driver overlay --attachable --subnet 10.66.0.0/24 net
network create --driver overlay --subnet 10.67.0.0/24 net2
service create --detach --no-resolve-image --name all --replicas 0 --cap-add NET_ADMIN --cap-drop KILL \
--config source=motd,target=/motd,mode=0400 --constraint node.role==manager --container-label a=b \
--dns 192.0.2.1 --dns-option ndots:2 --dns-search example.com --endpoint-mode dnsrr --entrypoint sleep \
--env A=1 --env-file variables --generic-resource gpu=1 --group 7 --host db:192.0.2.2 --hostname box \
--init --isolation default --label c=d --limit-cpu 0.5 --limit-memory 64M --limit-pids 50 \
--log-driver json-file --log-opt max-size=1m --mount type=volume,source=v,target=/v \
--mount type=tmpfs,target=/t,tmpfs-size=1m --mount type=bind,source=/tmp,target=/b,readonly \
--network name=net,alias=me --oom-score-adj 100 --placement-pref spread=node.labels.zone \
--publish mode=host,target=80,published=8099 --read-only --replicas-max-per-node 2 --reserve-cpu 0.1 \
--reserve-memory 32M --restart-condition on-failure --restart-delay 2s --restart-max-attempts 3 \
--restart-window 20s --rollback-delay 1s --rollback-failure-action continue \
--rollback-max-failure-ratio 0.2 --rollback-monitor 2s --rollback-order start-first \
--rollback-parallelism 2 --secret source=key,target=k,uid=1,gid=2,mode=0400 --stop-grace-period 3s \
--stop-signal SIGINT --sysctl net.core.somaxconn=100 --tty --ulimit nofile=64:128 --update-delay 1s \
--update-failure-action rollback --update-max-failure-ratio 0.1 --update-monitor 2s \
--update-order start-first --update-parallelism 3 --user web --with-registry-auth --workdir /tmp $IMAGE 3600
service inspect all
service inspect --pretty all
service update --detach --no-resolve-image --args 77 --cap-add SYS_TIME --cap-drop NET_ADMIN \
--config-rm motd --constraint-add node.role!=worker --constraint-rm node.role==manager \
--container-label-add e=f --container-label-rm a --dns-add 192.0.2.3 --dns-rm 192.0.2.1 \
--dns-option-add timeout:1 --dns-option-rm ndots:2 --dns-search-add example.org \
--dns-search-rm example.com --entrypoint "sh -c" --env-add B=2 --env-rm A --generic-resource-add fpga=1 \
--generic-resource-rm gpu --group-add 8 --group-rm 7 --host-add web:192.0.2.4 --host-rm db:192.0.2.2 \
--hostname crate --init=false --isolation default --label-add g=h --label-rm c --limit-cpu 1 \
--limit-memory 128M --limit-pids 60 --log-driver none --log-opt a=b \
--mount-add type=volume,source=w,target=/w --mount-rm /v --network-add name=net2,alias=too \
--network-rm net --oom-score-adj 200 --placement-pref-add spread=node.labels.rack \
--placement-pref-rm spread=node.labels.zone --publish-add mode=host,target=81,published=8098 \
--publish-rm 80 --read-only=false --replicas 0 --replicas-max-per-node 3 --reserve-cpu 0.2 \
--reserve-memory 16M --restart-condition any --restart-delay 3s --restart-max-attempts 4 \
--restart-window 30s --rollback-delay 2s --rollback-failure-action pause \
--rollback-max-failure-ratio 0.3 --rollback-monitor 3s --rollback-order stop-first \
--rollback-parallelism 1 --secret-add source=templated,target=t --secret-rm key --stop-grace-period 4s \
--stop-signal SIGTERM --sysctl-add net.core.somaxconn=200 --tty=false --ulimit-add nproc=100 \
--ulimit-rm nofile --update-delay 2s --update-failure-action pause --update-max-failure-ratio 0.4 \
--update-monitor 3s --update-order stop-first --update-parallelism 1 --user root --with-registry-auth \
--workdir / all
service inspect all
service update --detach --quiet --config-add source=motd,target=/m --sysctl-rm net.core.somaxconn \
--endpoint-mode vip --health-cmd true --health-interval 5s --health-retries 2 \
--health-start-interval 1s --health-start-period 3s --health-timeout 4s --image $IMAGE \
--no-resolve-image --force all
service inspect all
service update --detach --no-resolve-image --no-healthcheck all
service update --detach --rollback all
service inspect --format '{{json .Spec}} {{json .PreviousSpec}} {{json .UpdateStatus}}' all
service rollback --detach all
service rollback --detach --quiet all
service inspect --format '{{json .Spec}}' all
service rm all none
service create --quiet --no-resolve-image --name web --replicas 2 --constraint node.hostname==$MANAGER \
--network net --stop-grace-period 1s --update-monitor 100ms --restart-delay 100ms --health-cmd true \
--health-interval 100ms $IMAGE sh -c 'echo one; sleep 0.2; echo two >&2; exec sleep 3600'
service ls
service ls --filter mode=replicated --filter name=we --format json
service ls --format '{{.Name}} {{.Mode}} {{.Replicas}} {{.Image}} {{.Ports}}' -f label=none
service ls --quiet --filter name=web
service ls --filter nothing=1
service ps web
service ps --no-trunc --format '{{.Name}} {{.Image}} {{.Node}} {{.DesiredState}} {{.Error}} {{.Ports}}' web
service ps --no-resolve --filter desired-state=running --filter node=$MANAGER --filter name=web.1 web
service ps --quiet web
service ps none
service ps --filter nothing=1 web
unordered: service logs --raw --tail 1 web
unordered: service logs --timestamps --details --no-trunc web
unordered: service logs --no-task-ids --no-resolve --since 10m web
unordered: service logs --since 2001-01-01T00:00:00Z --no-task-ids -n 5 web
service logs none
unordered: ps --filter is-task=true --format '{{.Image}}'
ps --filter is-task=false --quiet
service scale web=1
wait web
service ps --format '{{.Name}} {{.DesiredState}}' web
service scale --detach web=3 none=1
service scale web=x
service scale web=-1
wait web
service update --no-resolve-image --env-add A=1 web
service inspect --format '{{json .UpdateStatus}}' web
service ps --format '{{.Name}} {{.DesiredState}}' web
service update --quiet --no-resolve-image --replicas 2 web
service rollback web
service rollback --quiet web
service rollback web
service update web
service inspect web
service inspect none
service inspect --pretty web
service create --detach --no-resolve-image --name web $IMAGE
service create --detach --no-resolve-image --name 'a b' $IMAGE
service create --detach --no-resolve-image --name twins --network none-such $IMAGE
service create --detach --no-resolve-image --name twins --secret none-such $IMAGE
service create --detach --no-resolve-image --name twins --config none-such $IMAGE
service create --detach --no-resolve-image --name twins --constraint nonsense $IMAGE
service create --detach --no-resolve-image --name twins --mode global --replicas 2 $IMAGE
service create --detach --no-resolve-image --name twins --limit-memory 1 $IMAGE
service create --detach --no-resolve-image --name twins --reserve-cpu 0.0000001 $IMAGE
service create --detach --no-resolve-image --name twins --mode nothing $IMAGE
service create --detach --no-resolve-image --name twins --endpoint-mode dnsrr --publish 80 $IMAGE
service create --detach --no-resolve-image --name twins --publish 8097:80 --publish 8097:81 $IMAGE
service create --detach --no-resolve-image --name twins --mount type=volume,source=a,target=/a \
--mount type=volume,source=b,target=/a $IMAGE
service create --detach --no-resolve-image --name twins --hostname '{{.Nothing}}' $IMAGE
service create --detach --no-resolve-image --name twins --update-parallelism 1 --update-monitor=-1s $IMAGE
service create --detach --no-resolve-image --name twins --restart-delay=-1s $IMAGE
service create --detach --no-resolve-image --name 'UPPER' 'Not An Image'
service create --detach --no-resolve-image --name one --replicas 0 --publish 8096:80 --health-cmd true \
--health-retries 2 --health-start-interval 1s --health-start-period 3s --health-timeout 4s $IMAGE
service create --detach --no-resolve-image --name two --no-healthcheck --health-cmd true $IMAGE
service create --detach --no-resolve-image --name two --replicas 0 --publish 8096:80 $IMAGE
service update --detach --no-resolve-image --publish-add published=8095,target=82,protocol=udp one
service ls --filter name=one
service inspect one
service update --detach --replicas-max-per-node 0 --network-rm none-such one
service update --detach --mode global one
service update --detach --secret-add none-such one
service rm one
service create --quiet --no-resolve-image --name everywhere --mode global --stop-grace-period 1s \
--update-monitor 100ms $IMAGE sleep 3600
service scale everywhere=2
service update --detach --replicas 2 everywhere
service ls --filter mode=global
unordered: service ps --format '{{.Node}} {{.DesiredState}}' everywhere
service inspect everywhere
service create --quiet --no-resolve-image --name job --mode replicated-job --replicas 3 \
--max-concurrent 2 --restart-condition none $IMAGE true
service create --no-resolve-image --name job-too --mode global-job --restart-condition none $IMAGE true
service ls --filter mode=replicated-job
service ps --format '{{.Name}} {{.DesiredState}}' job
service inspect job job-too
service update --detach --max-concurrent 1 --no-resolve-image job
service scale --detach job=2
service rollback --detach job
service rm job job-too everywhere
service create --detach --no-resolve-image --name fails --restart-max-attempts 1 --restart-delay 100ms \
--constraint node.hostname==$MANAGER $IMAGE sh -c 'exit 3'
service create --detach --no-resolve-image --name lost --constraint node.labels.none==1 $IMAGE sleep 1
settled fails
service ps --format '{{.Name}} {{.DesiredState}} {{.Error}}' fails
service ps --no-trunc --format '{{.Name}} {{.DesiredState}} {{.CurrentState}} {{.Error}}' lost
service rm fails lost web
gone web
network rm net net2
"""

STACKS: Final = """
stack config --compose-file compose.yml
stack config --skip-interpolation -c compose.yml
unordered: stack deploy --resolve-image never --compose-file compose.yml app
wait app_web
wait app_db
unordered: stack deploy --detach=true --resolve-image never -c compose.yml app
unordered: stack deploy --quiet --detach=false --resolve-image never -c compose.yml --with-registry-auth app
unordered: stack deploy --orchestrator swarm --resolve-image never -c compose.yml app
stack ls
stack ls --format '{{.Name}} {{.Services}} {{.Orchestrator}}'
stack ls --format json
stack ls --orchestrator swarm
stack services app
stack services --orchestrator swarm app
stack services --quiet --filter name=app_web app
stack services --format '{{.Name}} {{.Replicas}} {{.Image}}' --filter label=tier=web app
stack services none
stack ps app
unordered: stack ps --orchestrator swarm --format '{{.Name}} {{.DesiredState}}' app
stack ps --no-trunc --no-resolve --filter desired-state=running --format '{{.Name}} {{.DesiredState}}' app
stack ps --quiet app
stack ps none
service inspect app_web app_db
network inspect app_front
secret inspect app_key
config inspect app_motd
unordered: stack deploy --detach=true --resolve-image never --prune -c smaller.yml app
stack services --format '{{.Name}}' app
stack rm none
stack rm --orchestrator swarm none
stack rm --detach=false app
removed app
stack rm app
gone app_web
network ls --filter label=com.docker.stack.namespace=app --format '{{.Name}}'
stack ls
"""

NODES: Final = """
node ls
node ls --format '{{.Hostname}} {{.Status}} {{.Availability}} {{.ManagerStatus}} {{.TLSStatus}} {{.Self}}'
node ls --format json --filter role=worker
node ls --quiet --filter membership=accepted --filter name=$WORKER
node ls --filter nothing=1
node inspect self
node inspect $WORKER
node inspect --pretty self
node inspect --pretty $WORKER
node inspect --format '{{.Spec.Role}} {{.Status.State}}' $WORKER none
node update --label-add zone=a --label-add rack=1 $WORKER
node ls --filter node.label=zone=a --format '{{.Hostname}}'
node update --label-rm rack --availability drain $WORKER
node inspect --format '{{json .Spec}}' $WORKER
node update --label-rm none $WORKER
node update --availability nothing $WORKER
node update --availability active $WORKER
node update $WORKER
node update --role worker $MANAGER
node update none
node ps
node ps --filter desired-state=running --no-trunc --no-resolve --format '{{.Name}}' self $WORKER
node ps --quiet $WORKER
node ps none
node demote $WORKER
node demote $MANAGER
node rm $WORKER
node rm --force $MANAGER
node rm none
worker: node ls
worker: service ls
worker: service create --detach --no-resolve-image --name web $IMAGE
worker: secret create key key
worker: stack ls
worker: stack deploy -c smaller.yml app
worker: network create --driver overlay front
worker: network ls --format '{{.Name}} {{.Driver}} {{.Scope}}'
worker: swarm join-token worker
worker: swarm update --task-history-limit 3
worker: swarm unlock-key
worker: swarm ca
worker: swarm init
worker: swarm join --token nothing 127.0.0.1
node promote $WORKER
node promote $WORKER
ready $WORKER
node demote $WORKER
"""

SWARMS: Final = """
swarm join-token worker
swarm join-token --quiet manager
swarm join-token --rotate worker
swarm join-token nothing
swarm unlock-key
swarm unlock-key --rotate
swarm update
swarm update --task-history-limit 3 --cert-expiry 1000h --dispatcher-heartbeat 6s --snapshot-interval 5000
swarm update --max-snapshots 2
swarm update --max-snapshots 0
swarm update --cert-expiry 1m
swarm update --dispatcher-heartbeat=-1s
swarm update --task-history-limit 5 --dispatcher-heartbeat 5s
swarm update --external-ca protocol=nothing,url=https://127.0.0.1:9
swarm update --autolock=true
swarm unlock-key
swarm unlock-key --quiet
swarm unlock-key --rotate
swarm unlock <<< nothing
swarm update --autolock=false
swarm ca
swarm ca --rotate --ca-cert key
swarm ca --rotate --ca-cert key --ca-key key
swarm ca --rotate --detach
rotated
swarm ca --rotate --quiet --cert-expiry 900h
swarm ca --cert-expiry 900h
swarm ca --external-ca protocol=cfssl,url=https://127.0.0.1:9
swarm init
swarm leave
TOKEN=swarm join-token --quiet worker
worker: swarm leave
worker: swarm leave
worker: node ls
worker: service ls
worker: swarm unlock <<< nothing
worker: swarm join-token worker
worker: network create --driver overlay front
worker: stack ls
down $WORKER
node ls
node rm $WORKER
worker: swarm join
worker: swarm join --token nothing $ADDRESS:2377
worker: swarm join --token $TOKEN 127.0.0.1:1
worker: swarm init --advertise-addr nothing
worker: swarm init --availability nothing
worker: swarm init --default-addr-pool nonsense
worker: swarm init --default-addr-pool 10.70.0.0/16 --default-addr-pool-mask-length 8
worker: swarm init --data-path-port 80
worker: swarm init --data-path-addr nothing
worker: swarm init --advertise-addr $WORKER_ADDRESS --listen-addr $WORKER_ADDRESS:2377 --autolock \
--availability drain --cert-expiry 2000h --data-path-port 4790 --default-addr-pool 10.70.0.0/16 \
--default-addr-pool-mask-length 26 --dispatcher-heartbeat 7s --max-snapshots 0 --snapshot-interval 7000 \
--task-history-limit 2 --data-path-addr $WORKER_ADDRESS
worker: info --format '{{json .Swarm.Cluster.Spec}} {{json .Swarm.Cluster.DefaultAddrPool}}'
worker: node ls
worker: network create --driver overlay small
worker: network inspect --format '{{json .IPAM}}' small
worker: swarm leave
worker: swarm update --autolock=false
worker: swarm init --force-new-cluster
worker: swarm leave --force
worker: swarm join --token $TOKEN --advertise-addr $WORKER_ADDRESS --listen-addr $WORKER_ADDRESS:2377 \
--availability pause --data-path-addr $WORKER_ADDRESS $ADDRESS:2377
worker: swarm join --token $TOKEN $ADDRESS:2377
ready $WORKER
node ls
"""

QUICK: Final = """
secret create --label a=b key key
secret create key key
config create motd motd
service create --detach --no-resolve-image --name web --replicas 0 --env A=1 --label c=d --secret key \
--config source=motd,target=/motd --limit-memory 64M --update-parallelism 2 $IMAGE sleep 9
service inspect web
service inspect --pretty web
secret rm key
service update --detach --no-resolve-image --env-add B=2 --secret-rm key web
service rollback --detach web
service inspect --format '{{json .Spec}} {{json .PreviousSpec}}' web
service scale --detach web=-1
service ls --filter label=c=d
service rm web
service inspect web
secret inspect key
config inspect --pretty motd
secret rm key motd
config rm motd
"""
"""A selection that needs no tasks, and no newer client or engine than Debian 12 has."""

PARTS: Final = {
    "secrets": SECRETS_AND_CONFIGS,
    "networks": NETWORKS,
    "services": SECRETS_AND_CONFIGS.partition("config rm")[0] + SERVICES,
    "stacks": STACKS,
    "nodes": NODES,
    "swarms": SWARMS,
}
