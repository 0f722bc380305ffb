# What an operator should be told of. What each means and what to do: docs/reference/metrics.md.
groups:
  - name: swarmlet
    rules:
      - alert: SwarmletNoLeader
        # Where no manager answers, none says that it does not lead: then "up" stands in for them.
        expr: (max by (job) (swarmlet_raft_is_leader) or 0 * max by (job) (up{job=~"swarmlet.*"})) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The swarm {{ $labels.job }} has no leader
          description: >-
            What runs goes on running, but nothing is replaced or changed: a majority of the
            managers is down or cut off. "swarmlet node ls" on a manager says which.

      - alert: SwarmletNodeDown
        expr: max by (job, hostname, node_id) (swarmlet_node_up) == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.hostname }} is down
          description: >-
            The leader has not heard of it, and runs its tasks elsewhere. One that does not come
            back is removed with "swarmlet node rm --uninstall {{ $labels.node_id }}".

      - alert: SwarmletServiceUnderReplicated
        expr: max by (job, service) (swarmlet_service_tasks_desired - swarmlet_service_tasks_running) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Service {{ $labels.service }} lacks {{ $value }} tasks
          description: '"swarmlet service ps --no-trunc {{ $labels.service }}" says why.'

      - alert: SwarmletRolloutPaused
        expr: max by (job, service, state) (swarmlet_service_update_state{state=~"(rollback_)?paused"}) == 1
        labels:
          severity: warning
        annotations:
          summary: The update of service {{ $labels.service }} is paused
          description: >-
            Too many of the new tasks failed. "swarmlet service inspect --pretty {{ $labels.service }}"
            says why; another update goes on, "swarmlet service rollback" goes back.

      - alert: SwarmletCertificateNearExpiry
        expr: >-
          swarmlet_certificate_expiry_timestamp_seconds - time()
          < 0.15 * swarmlet_certificate_lifetime_seconds
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: The certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}
          description: >-
            It should have been renewed when a fifth of its time was left. Without a valid one the
            node is cut off; its log says why no manager renews it.

      - alert: SwarmletRouteCertificateFailing
        expr: max by (job, name) (swarmlet_route_certificate_failing) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The certificate of {{ $labels.name }} cannot be issued or renewed
          description: '"swarmlet certificate ls" says why, and when the leader tries again.'

      - alert: SwarmletRouteCertificateExpiring
        expr: max by (job, name) (swarmlet_route_certificate_state{state=~"expiring|expired"}) == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The certificate of {{ $labels.name }} expires soon, or has expired
          description: >-
            Replace one of your own with "swarmlet certificate add". For others,
            "swarmlet certificate ls" says why they are not renewed.

      - alert: SwarmletDiskNearlyFull
        expr: swarmlet_state_disk_free_bytes / swarmlet_state_disk_size_bytes < 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk left'
          description: >-
            The daemon's state is there. A manager that cannot write its log stops, so that it
            never forgets what it promised.

      - alert: SwarmletEngineDiskNearlyFull
        expr: swarmlet_engine_disk_free_bytes / swarmlet_engine_disk_size_bytes < 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The engine on {{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk left
          description: The node gets new tasks last. "swarmlet system df --verbose" shows what takes the space.

      - alert: SwarmletNetworkRepairsRising
        expr: sum by (job, instance, kind) (increase(swarmlet_network_repairs_total[10m])) > 0
        for: 20m
        labels:
          severity: warning
        annotations:
          summary: Something on {{ $labels.instance }} keeps changing the swarm's networks
          description: >-
            The daemon puts the kernel's {{ $labels.kind }} right again and again. Look for another
            program that manages interfaces or firewall rules there.

      - alert: SwarmletBackupFailing
        expr: max by (job, kind, service) (swarmlet_backup_failing + swarmlet_backup_overdue) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The backup job {{ or $labels.service $labels.kind }} has failed or is overdue
          description: '"swarmlet backup ls" shows why.'

      - alert: SwarmletDaemonDown
        expr: up{job=~"swarmlet.*"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The daemon on {{ $labels.instance }} does not answer Prometheus
          description: Its tasks go on running without it. "systemctl status swarmlet" there says more.
