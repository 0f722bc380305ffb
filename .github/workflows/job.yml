# One job of the other workflows: a command in a checkout on a clean Debian.
name: Job

on:
  workflow_call:
    inputs:
      command:
        type: string
        required: true
      minutes:
        type: number
        default: 60

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.minutes }}
    container:
      image: debian:12
      # The tests start engines and make hosts out of namespaces. An engine cannot keep its data on the
      # container's own overlay file system, hence the volumes. Daemons outlive their parents, hence --init.
      options: --privileged --init --cgroupns=host --volume /tmp --volume /var/lib/docker --volume /var/cache/swarmlet
    steps:
      - run: apt-get update -qq && apt-get install -y -qq --no-install-recommends ca-certificates git python3
      - uses: actions/checkout@v4
        with:
          # The version counts the commits, and a test upgrades from the last release.
          fetch-depth: 0
          persist-credentials: false
      # For Python, Node.js, Traefik, restic and Docker's newest client, which Debian 12 lacks.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      - run: ${{ inputs.command }}
