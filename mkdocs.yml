# The documentation as a site: `python -m mkdocs serve`, or `build --strict` into site/.
site_name: Swarmlet
docs_dir: docs
hooks: [tools/site_hooks.py]
theme:
  name: material
  font: false
  icon: {logo: material/hexagon-multiple-outline}
  features: [navigation.sections, navigation.footer, content.code.copy]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Light}
markdown_extensions:
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
nav:
  - Overview: index.md
  - contents.md
  - Tutorial:
      - tutorial/tour.md
      - tutorial/first-steps.md
      - tutorial/vms.md
      - tutorial/vagrant.md
  - How-to:
      - Deploy:
          - how-to/compose.md
          - how-to/stacks.md
          - how-to/ci.md
          - how-to/images.md
          - how-to/secrets.md
          - how-to/jobs.md
          - how-to/placement.md
          - how-to/clustered.md
      - Update:
          - how-to/health-checks.md
          - how-to/deployments.md
      - Connect:
          - how-to/routes.md
          - how-to/certificates.md
          - how-to/proxy.md
          - how-to/networks.md
          - how-to/tunnel.md
      - Keep data:
          - how-to/data.md
          - how-to/volumes.md
          - how-to/backups.md
          - how-to/restore.md
          - how-to/copies.md
      - Servers:
          - how-to/remote.md
          - how-to/servers.md
          - how-to/maintenance.md
          - how-to/floating-address.md
          - how-to/install.md
          - how-to/ansible.md
          - how-to/upgrades.md
          - how-to/managers.md
          - how-to/recovery.md
      - Watch:
          - how-to/troubleshooting.md
          - how-to/dashboard.md
          - how-to/logs.md
          - how-to/monitoring.md
      - From Docker Swarm:
          - how-to/migrate.md
          - how-to/clients.md
  - Reference:
      - reference/services.md
      - reference/images.md
      - reference/tasks.md
      - reference/placement.md
      - reference/replacement.md
      - reference/jobs.md
      - reference/results.md
      - reference/updates.md
      - reference/readiness.md
      - reference/compose.md
      - reference/compose-commands.md
      - reference/interrupted.md
      - reference/routes.md
      - reference/certificates.md
      - reference/network.md
      - reference/volumes.md
      - reference/backups.md
      - reference/nodes.md
      - reference/memory.md
      - reference/ssh.md
      - reference/events.md
      - reference/metrics.md
      - reference/ports.md
      - reference/limits.md
      - reference/differences.md
      - reference/compared.md
      - reference/parity.md
      - measured.md
  - Explanation:
      - explanation/concepts.md
      - explanation/packets.md
      - explanation/failover.md
      - explanation/security.md
  - Internals:
      - architecture.md
      - internals/changes.md
      - internals/raft.md
      - internals/dispatcher.md
      - internals/data.md
      - internals/testing.md
  - Contributing: contributing.md
  - changelog.md
