#!/bin/sh
# The root file system of a Debian release with a Docker Engine, for `swarmlet lab up --hosts --root`:
#
#   tools/debian_root.sh trixie          prints where it is, and makes it first if there is none
#   tools/debian_root.sh trixie-server   a new server for tests of `node add`: with systemd, sshd and sudo;
#                                        the packages of an engine are only in apt's cache
#   tools/debian_root.sh sid-timescale   no engine, but PostgreSQL with TimescaleDB and pg_cron, for tests of dumps
#
# It is kept outside of the checkout; remove it to have it made anew. Needs root and debootstrap. The
# packages come from where apt has this machine's own.
set -eu
release=${1%-*}
cache=/var/cache/swarmlet/debian
root=$cache/$1

fail() {
  echo "$*" >&2
  exit 1
}

mirror() {
  # shellcheck disable=SC2016 # apt's variables
  apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Origin: Debian' 'Component: main' |
    grep -v -- '-security/*$' | head -n 1
}

if [ ! -d "$root" ]; then
  [ "$(id -u)" = 0 ] || fail "making a root file system needs root"
  command -v debootstrap >/dev/null || fail "not installed: debootstrap; on Debian \`apt-get install debootstrap\`"
  mkdir -p "$cache"
  exec 9>"$root.lock"
  flock 9
fi
if [ ! -d "$root" ]; then
  from=$(mirror)
  [ -n "$from" ] || { apt-get update -qq && from=$(mirror); }
  [ -n "$from" ] || fail "apt has no source of Debian's packages here"
  packages=docker.io,iptables,nftables,iproute2,python3-venv,ca-certificates
  # Until Debian 12 the engine's package has the client too.
  [ "$release" = bookworm ] || packages=$packages,docker-cli
  [ "$1" != "$release-server" ] || packages=systemd,dbus,openssh-server,sudo,iproute2,python3,docker-cli
  [ "$1" != "$release-timescale" ] || packages=postgresql-18-timescaledb,postgresql-18-cron
  rm -rf "$root.new"
  # In a mount namespace, with which everything that it mounts goes, also when it fails.
  unshare --mount debootstrap --variant=minbase --include="$packages" "$release" "$root.new" "$from" \
    >"$root.log" 2>&1 || fail "debootstrap failed: $(tail -n 3 "$root.log")"
  rm -rf "$root.new"/var/cache/apt/archives/*.deb "$root.new"/var/lib/apt/lists/*
  if [ "$1" = "$release-server" ]; then
    echo 'APT::Install-Recommends "false";' >"$root.new/etc/apt/apt.conf.d/no-recommends"
    # This machine's apt, which knows the way to the mirror, on that root's files.
    apt="apt-get -o Dir=$root.new -o Dir::State::status=$root.new/var/lib/dpkg/status --no-install-recommends"
    { $apt update && $apt install -y --download-only docker.io nftables python3-venv; } >>"$root.log" 2>&1 ||
      fail "apt-get failed: $(tail -n 3 "$root.log")"
  fi
  if [ "$release" = sid ] && [ "$1" != sid-timescale ]; then
    # What Docker Engine 29 has by itself: it refuses old clients, and containerd keeps its images.
    mkdir -p "$root.new/etc/docker"
    echo '{"features": {"containerd-snapshotter": true}}' >"$root.new/etc/docker/daemon.json"
    echo 'DOCKER_MIN_API_VERSION=1.44' >>"$root.new/etc/default/docker"
  fi
  mv "$root.new" "$root"
fi
echo "$root"
