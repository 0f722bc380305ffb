"""Sample command lines that cover the flags of `docker service create`."""

OBJECTS = {"networks": ["back", "front", "middle"], "secrets": ["key", "other"], "configs": ["conf", "other"]}


# Flags that do not reach the spec, or are refused; each has a test of its own.
NOT_IN_THE_SPEC = {
    *("--detach", "--quiet", "--no-resolve-image", "--with-registry-auth", "--rollback"),
    *("--credential-spec", "--name", "--env-file"),
}


ROLLOUT = """
--update-parallelism 2 --update-delay 1s --update-monitor 3s --update-failure-action rollback
--update-max-failure-ratio .25 --update-order start-first --rollback-parallelism 3 --rollback-delay 2s
--rollback-monitor 4s --rollback-failure-action continue --rollback-max-failure-ratio .5
--rollback-order start-first --restart-condition on-failure --restart-delay 7s --restart-max-attempts 3
--restart-window 1m
"""


CONTAINER = """
--hostname {{.Task.Name}} --user web:web --workdir /srv --tty --read-only --init --isolation default
--oom-score-adj 100 --stop-grace-period 20s --stop-signal SIGINT --entrypoint /bin/run
--limit-cpu 1.5 --limit-memory 1g --limit-pids 9 --reserve-cpu .5 --reserve-memory 64m
--log-driver json-file --log-opt max-size=1m --cap-add net_admin --cap-add SYS_TIME --cap-drop CHOWN
"""


HEALTH = """
--health-cmd true --health-interval 5s --health-retries 3 --health-timeout 2s --health-start-period 1m
"""


CREATED = (
    f"{ROLLOUT} {CONTAINER} {HEALTH} --health-start-interval 1s --replicas 2 --replicas-max-per-node 1",
    "--mode replicated-job --replicas 5 --max-concurrent 2 --no-healthcheck --cap-drop all --init=false",
    "--mode global-job --endpoint-mode dnsrr --secret key --config conf",
    """
    --mode global --endpoint-mode vip --label a=b --label c --container-label d=e
    --env A=1 --env B=2 --env A=3 --group 5 --group wheel
    --dns 8.8.8.8 --dns-search example.com --dns-option ndots:2 --host db:10.0.0.1
    --host six:::1 --host gate:host-gateway --sysctl net.core.somaxconn=9 --ulimit nofile=1:2
    --constraint node.role==manager --placement-pref spread=node.labels.zone --generic-resource gpu=2
    --publish 8080:80 --publish published=53,target=53,protocol=udp,mode=host --publish 90:80/udp
    --network front --network name=back,alias=db,driver-opt=a=b
    --secret source=key,target=/pw,uid=1,gid=2,mode=0400
    --config source=conf,target=/etc/web,mode=0440
    --mount type=bind,src=/a,dst=/b,readonly,bind-propagation=rslave,consistency=cached
    --mount type=volume,src=v,dst=/f,volume-nocopy,volume-driver=local,volume-opt=type=nfs,volume-label=x=y
    --mount type=tmpfs,dst=/h,tmpfs-size=1m,tmpfs-mode=1770
    """,
)
