# promtool test rules alerts.test.yml
rule_files:
  - alerts.yml

evaluation_interval: 1m

tests:
  - name: no leader
    interval: 1m
    input_series:
      # An election in the second minute takes no minute; the majority is lost in the fifth.
      - series: swarmlet_raft_is_leader{job="swarmlet", instance="a"}
        values: 1 0 0 0 0 0 0 0
      - series: swarmlet_raft_is_leader{job="swarmlet", instance="b"}
        values: 0 0 1 1 1 0 0 0
    promql_expr_test:
      - expr: count(ALERTS{alertname="SwarmletNoLeader", alertstate="firing"}) or vector(0)
        eval_time: 4m
        exp_samples:
          - value: 0
      - expr: count(ALERTS{alertname="SwarmletNoLeader", alertstate="firing"}) or vector(0)
        eval_time: 6m
        exp_samples:
          - value: 1
    alert_rule_test:
      - alertname: SwarmletNoLeader
        eval_time: 2m
      - alertname: SwarmletNoLeader
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, job: swarmlet}
            exp_annotations:
              summary: The swarm swarmlet has no leader
              description: >-
                What runs goes on running, but nothing is replaced or changed: a majority of the
                managers is down or cut off. "swarmlet node ls" on a manager says which.

  - name: no manager answers
    interval: 1m
    input_series:
      - series: up{job="swarmlet", instance="a"}
        values: 1 1 0 0
      - series: up{job="swarmlet", instance="b"}
        values: 1 1 1 1
      - series: swarmlet_raft_is_leader{job="swarmlet", instance="a"}
        values: 1 1 stale stale
      - series: up{job="others", instance="c"}
        values: 0 0 0 0
    promql_expr_test:
      - expr: ALERTS{alertname="SwarmletNoLeader", alertstate="firing"}
        eval_time: 2m
      - expr: ALERTS{alertname="SwarmletNoLeader", alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - labels: >-
              ALERTS{alertname="SwarmletNoLeader", alertstate="firing", job="swarmlet", severity="critical"}
            value: 1

  - name: a node is down, and stays so under another leader
    interval: 1m
    input_series:
      - series: swarmlet_node_up{job="swarmlet", instance="a", hostname="db1", node_id="n1"}
        values: 1 0 stale stale
      - series: swarmlet_node_up{job="swarmlet", instance="b", hostname="db1", node_id="n1"}
        values: _ _ 0 0
      - series: swarmlet_node_up{job="swarmlet", instance="a", hostname="db2", node_id="n2"}
        values: 1 1 stale stale
      - series: swarmlet_node_up{job="swarmlet", instance="b", hostname="db2", node_id="n2"}
        values: _ _ 1 1
    alert_rule_test:
      - alertname: SwarmletNodeDown
        eval_time: 1m
      - alertname: SwarmletNodeDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: swarmlet, hostname: db1, node_id: n1}
            exp_annotations:
              summary: Node db1 is down
              description: >-
                The leader has not heard of it, and runs its tasks elsewhere. One that does not come
                back is removed with "swarmlet node rm --uninstall n1".

  - name: a service lacks tasks for longer than an update takes
    interval: 1m
    input_series:
      - series: swarmlet_service_tasks_desired{job="swarmlet", instance="a", service="web"}
        values: 3x10
      - series: swarmlet_service_tasks_running{job="swarmlet", instance="a", service="web"}
        values: 2 3 1 1 1 1 1 1 1 1 1
      - series: swarmlet_service_tasks_desired{job="swarmlet", instance="a", service="db"}
        values: 1x10
      - series: swarmlet_service_tasks_running{job="swarmlet", instance="a", service="db"}
        values: 1x10
    alert_rule_test:
      - alertname: SwarmletServiceUnderReplicated
        eval_time: 6m
      - alertname: SwarmletServiceUnderReplicated
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, job: swarmlet, service: web}
            exp_annotations:
              summary: Service web lacks 2 tasks
              description: '"swarmlet service ps --no-trunc web" says why.'

  - name: a rollout is paused
    interval: 1m
    input_series:
      - series: swarmlet_service_update_state{job="swarmlet", instance="a", service="web", state="updating"}
        values: 1 stale
      - series: swarmlet_service_update_state{job="swarmlet", instance="a", service="web", state="paused"}
        values: _ 1 stale
      - series: swarmlet_service_update_state{job="swarmlet", instance="a", service="web", state="completed"}
        values: _ _ 1
    alert_rule_test:
      - alertname: SwarmletRolloutPaused
        eval_time: 0m
      - alertname: SwarmletRolloutPaused
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: warning, job: swarmlet, service: web, state: paused}
            exp_annotations:
              summary: The update of service web is paused
              description: >-
                Too many of the new tasks failed. "swarmlet service inspect --pretty web"
                says why; another update goes on, "swarmlet service rollback" goes back.
      - alertname: SwarmletRolloutPaused
        eval_time: 2m

  - name: a certificate is not renewed
    interval: 1m
    input_series:
      # Of ten hours; time begins at 0.
      - series: swarmlet_certificate_expiry_timestamp_seconds{job="swarmlet", instance="a"}
        values: 36000x600
      - series: swarmlet_certificate_lifetime_seconds{job="swarmlet", instance="a"}
        values: 36000x600
    alert_rule_test:
      - alertname: SwarmletCertificateNearExpiry
        eval_time: 8h
      - alertname: SwarmletCertificateNearExpiry
        eval_time: 9h
        exp_alerts:
          - exp_labels: {severity: critical, job: swarmlet, instance: a}
            exp_annotations:
              summary: The certificate of a ends in 1h 0m 0s
              description: >-
                It should have been renewed when a fifth of its time was left. Without a valid one the
                node is cut off; its log says why no manager renews it.

  - name: the disk is nearly full
    interval: 1m
    input_series:
      - series: swarmlet_state_disk_free_bytes{job="swarmlet", instance="a"}
        values: 50 5x9
      - series: swarmlet_state_disk_size_bytes{job="swarmlet", instance="a"}
        values: 100x10
    alert_rule_test:
      - alertname: SwarmletDiskNearlyFull
        eval_time: 5m
      - alertname: SwarmletDiskNearlyFull
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: swarmlet, instance: a}
            exp_annotations:
              summary: a has 5% of its disk left
              description: >-
                The daemon's state is there. A manager that cannot write its log stops, so that it
                never forgets what it promised.

  - name: the engine's disk is nearly full
    interval: 1m
    input_series:
      - series: swarmlet_engine_disk_free_bytes{job="swarmlet", instance="a"}
        values: 15 5x9
      - series: swarmlet_engine_disk_size_bytes{job="swarmlet", instance="a"}
        values: 100x10
    alert_rule_test:
      - alertname: SwarmletEngineDiskNearlyFull
        eval_time: 5m
      - alertname: SwarmletEngineDiskNearlyFull
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: swarmlet, instance: a}
            exp_annotations:
              summary: The engine on a has 5% of its disk left
              description: The node gets new tasks last. "swarmlet system df --verbose" shows what takes the space.

  - name: somebody keeps changing a node's networks, and changed another's once
    interval: 1m
    input_series:
      - series: swarmlet_network_repairs_total{job="swarmlet", instance="a", kind="fdb"}
        values: 0+1x60
      - series: swarmlet_network_repairs_total{job="swarmlet", instance="b", kind="fdb"}
        values: 0x5 1x55
    alert_rule_test:
      - alertname: SwarmletNetworkRepairsRising
        eval_time: 15m
      - alertname: SwarmletNetworkRepairsRising
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: swarmlet, instance: a, kind: fdb}
            exp_annotations:
              summary: Something on a keeps changing the swarm's networks
              description: >-
                The daemon puts the kernel's fdb right again and again. Look for another
                program that manages interfaces or firewall rules there.

  - name: a backup fails, and another is overdue
    interval: 1m
    input_series:
      - series: swarmlet_backup_failing{job="swarmlet", instance="a", kind="service", service="db"}
        values: 1x10
      - series: swarmlet_backup_overdue{job="swarmlet", instance="a", kind="service", service="db"}
        values: 0x10
      - series: swarmlet_backup_failing{job="swarmlet", instance="a", kind="state", service=""}
        values: 0x10
      - series: swarmlet_backup_overdue{job="swarmlet", instance="a", kind="state", service=""}
        values: 1x10
      - series: swarmlet_backup_failing{job="swarmlet", instance="a", kind="check", service=""}
        values: 0x10
      - series: swarmlet_backup_overdue{job="swarmlet", instance="a", kind="check", service=""}
        values: 0x10
    alert_rule_test:
      - alertname: SwarmletBackupFailing
        eval_time: 4m
      - alertname: SwarmletBackupFailing
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical, job: swarmlet, kind: service, service: db}
            exp_annotations:
              summary: The backup job db has failed or is overdue
              description: '"swarmlet backup ls" shows why.'
          - exp_labels: {severity: critical, job: swarmlet, kind: state}
            exp_annotations:
              summary: The backup job state has failed or is overdue
              description: '"swarmlet backup ls" shows why.'

  - name: a daemon is gone
    interval: 1m
    input_series:
      - series: up{job="swarmlet", instance="a"}
        values: 1 0 0 0 0
      - series: up{job="others", instance="b"}
        values: 0 0 0 0 0
    alert_rule_test:
      - alertname: SwarmletDaemonDown
        eval_time: 2m
      - alertname: SwarmletDaemonDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, job: swarmlet, instance: a}
            exp_annotations:
              summary: The daemon on a does not answer Prometheus
              description: Its tasks go on running without it. "systemctl status swarmlet" there says more.
