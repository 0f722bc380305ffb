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
  - First steps: first-steps.md
  - From a laptop: remote.md
  - From a CI job: ci.md
  - Concepts: concepts.md
  - Services:
      - Containers: containers.md
      - Placement: placement.md
      - Restarts: restarts.md
      - Volumes: volumes.md
      - Backups: backups.md
      - Jobs: jobs.md
      - Secrets and configs: secrets.md
      - Compose projects: compose.md
      - Stacks: stacks.md
      - Deployments: deployments.md
  - Network:
      - Networks and ports: network.md
      - Routes and HTTPS: routes.md
      - Following a packet: packets.md
  - Operations:
      - Running a swarm: operations.md
      - Dashboard: dashboard.md
      - Upgrades: upgrades.md
      - Metrics and alerts: metrics.md
      - Ansible: ansible.md
      - Failover lab (Vagrant): vagrant.md
  - Docker Swarm:
      - Compared: compared.md
      - Migrating: migrate.md
      - Flag by flag: parity.md
      - Docker clients: clients.md
  - More:
      - Architecture: architecture.md
      - Measurements: measured.md
      - Security: security.md
      - Contributing: contributing.md
