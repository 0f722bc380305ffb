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
  - Tutorial:
      - tutorial/first-steps.md
      - tutorial/vagrant.md
  - How-to:
      - Deploy:
          - how-to/compose.md
          - how-to/stacks.md
          - how-to/ci.md
          - how-to/deployments.md
          - how-to/secrets.md
          - how-to/placement.md
          - how-to/jobs.md
      - Network:
          - how-to/routes.md
      - Data:
          - how-to/volumes.md
          - how-to/backups.md
      - Servers:
          - how-to/remote.md
          - how-to/ansible.md
          - how-to/upgrades.md
          - how-to/operations.md
      - Watch:
          - how-to/dashboard.md
      - From Docker Swarm:
          - how-to/migrate.md
          - how-to/clients.md
  - Reference:
      - reference/containers.md
      - reference/restarts.md
      - reference/network.md
      - reference/metrics.md
      - reference/compared.md
      - reference/parity.md
      - measured.md
  - Explanation:
      - explanation/concepts.md
      - explanation/packets.md
      - explanation/security.md
      - architecture.md
  - Contributing: contributing.md
