version: 2
updates:
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
  # After a change of pyproject.toml, renew the two files of pinned versions: see CONTRIBUTING.md.
  - package-ecosystem: pip
    directory: /
    schedule:
      interval: monthly
    versioning-strategy: increase-if-necessary
    ignore:
      # swarmlet/raft uses its private attributes.
      - dependency-name: pysyncobj
  - package-ecosystem: npm
    directory: /tools/dashboard
    schedule:
      interval: monthly
