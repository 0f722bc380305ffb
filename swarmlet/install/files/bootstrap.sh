# Installs a release on a host, as root: `sh bootstrap.sh STEP [ARGUMENT...]`. `swarm init HOST`, `node add`,
# `node upgrade` and Ansible run its steps; by hand, `install` does all. It gets Swarmlet there, with its own
# Python, and `system install` does the rest. Every step can be repeated.
# Lines that begin with "swarmlet:" are for the caller.
set -eu
umask 022
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin LC_ALL=C.UTF-8
script_folder=$(cd "$(dirname "$0")" 2>/dev/null && pwd) || true
cd /
base=${SWARMLET_DIRECTORY:-/opt/swarmlet}
command=/usr/local/bin/swarmlet
settings=/etc/default/swarmlet

report() { printf 'swarmlet:%s=%s\n' "$1" "$2"; }
has() { command -v "$1" >/dev/null 2>&1; }
fail() {
  echo "$*" >&2
  exit 1
}

# With its output in a file, so that a connection that breaks does not end it half done.
quietly() {
  log=$(mktemp)
  status=0
  "$@" >"$log" 2>&1 || status=$?
  [ "$status" = 0 ] || tail -n 6 "$log" >&2
  rm -f "$log"
  return "$status"
}

# A step of an interrupted run may still be at work.
lock() {
  mkdir -p "$base"
  exec 9>"$base/lock"
  flock 9
}

# PATH...: removes them, in one step each, so that what is half deleted never counts as installed.
discard() {
  trash=$(mktemp -d "$base/staging.XXXXXX")
  for path; do [ ! -e "$path" ] || mv "$path" "$trash"; done
  rm -rf "$trash"
}

# PROGRAM
starts() { "$1" --version >/dev/null 2>&1; }
is_installed() { [ -L "$command" ] || [ -e "$command" ]; }
needs_engine() { ! grep -Eqs '^[^#]*(--runtime[= ]process|--docker-host|DOCKER_HOST=)' "$settings"; }

# Whether the daemon has ended by itself. One that a user has stopped stays so: they may be moving its state.
has_died() {
  case $(systemctl is-active swarmlet.service 2>/dev/null) in
    active | inactive | deactivating) return 1 ;;
    *) ! /etc/init.d/swarmlet status >/dev/null 2>&1 ;;
  esac
}

state_directory() {
  directory=$(sed -n "s/^[^#]*--state-dir[= ] *\([^ \"']*\).*/\1/p" "$settings" 2>/dev/null | tail -n 1)
  echo "${directory:-/var/lib/swarmlet}"
}

# Fails, with the cause, unless a release can run here.
check_platform() {
  case $(uname -m) in
    x86_64 | aarch64) ;;
    *) fail "its processor is $(uname -m), and Swarmlet needs x86_64 or aarch64 (64-bit Arm)" ;;
  esac
  libc=$(getconf GNU_LIBC_VERSION 2>/dev/null) || fail "it has no glibc, and Swarmlet needs glibc 2.28 or newer"
  [ "$(getconf LONG_BIT)" = 64 ] || fail "its system is a 32-bit one, and Swarmlet needs a 64-bit system"
  [ "$(echo "$libc" | cut -d . -f 2)" -ge 28 ] ||
    fail "it has $libc, and Swarmlet needs 2.28 or newer: use a newer system, such as Debian 13"
  for program in tar gzip flock; do
    has "$program" || fail "it lacks the program $program: install it"
  done
}

check() {
  report system "$(uname -s)"
  report kernel "$(uname -r)"
  report machine "$(uname -m)"
  report unsupported "$(check_platform 2>&1)"
  report hostname "$(uname -n)"
  report addresses "$(hostname -I 2>/dev/null)"
  if has dockerd || [ -S /run/docker.sock ] || ! needs_engine; then report engine yes; fi
  if has dockerd && ! has docker; then report no_client yes; fi
  if has nft || ! needs_engine; then report nftables yes; fi
  if has apt-get; then report apt yes; fi
  if needs_engine && ! has dockerd; then
    if [ -e /snap/bin/docker ]; then report snap yes; fi
    if docker --version 2>/dev/null | grep -qi podman; then report podman yes; fi
  fi
  if [ -e /etc/systemd/system/swarmlet.service ] || [ -e /etc/init.d/swarmlet ]; then
    [ -e /etc/sysctl.d/60-swarmlet.conf ] || report without_kernel_settings yes
  fi
  membership=$(state_directory)/node.json node=
  if [ -e "$membership" ]; then report member yes; fi
  if has swarmlet; then
    format='{{.Swarm.LocalNodeState}},{{.Swarm.NodeID}},{{with .Swarm.Cluster}}{{.ID}}{{end}}'
    node=$(swarmlet -H unix:///run/swarmlet/swarmlet.sock system info --format "$format" 2>/dev/null) || node=
    report node "$node"
  fi
  if is_installed; then report installed yes; fi
  # Silence alone is no evidence: a daemon that runs may be busy, or listen elsewhere.
  if is_installed && [ -z "$node" ] && { ! starts "$command" || has_died; }; then
    report broken yes
    report release "$(readlink "$base/current" | sed 's|.*/||')"
    report node_id "$(sed -n 's/.*"node_id": "\([^"]*\)".*/\1/p' "$membership" 2>/dev/null)"
  fi
  if has docker && [ -S /run/docker.sock ]; then
    report docker_swarm "$(timeout 60 docker info --format '{{.Swarm.LocalNodeState}}' 2>/dev/null)"
  fi
}

# PACKAGE...: installs them, or reports the lock of apt or dpkg that another process holds.
# The caller waits: DPkg::Lock::Timeout covers neither the lists' lock nor that of the downloads.
packages() {
  export DEBIAN_FRONTEND=noninteractive
  set -- apt-get install -y --no-remove "$@"
  # A new host has no lists of packages, and an old one's name files that are gone.
  errors=$(quietly "$@" 2>&1) && return
  if ! echo "$errors" | grep -q 'Could not get lock'; then
    errors=$({ update_lists && quietly "$@"; } 2>&1) && return
  fi
  held=$(echo "$errors" | sed -n 's/.*Could not get lock //p' | head -n 1)
  [ -n "$held" ] || fail "$errors"
  report locked "$held"
}

# apt only warns when it reaches no source, and would then blame the package that it cannot find.
update_lists() {
  said=$(apt-get update 2>&1) || {
    echo "$said" | tail -n 6 >&2
    return 1
  }
  unreached=$(echo "$said" | sed -n 's/^W: Failed to fetch //p' | head -n 1)
  [ -z "$unreached" ] ||
    echo "apt cannot reach a source of packages; the host needs access to the internet, or a proxy: $unreached" >&2
}

start_engine() {
  needs_engine || return 0
  if [ -d /run/systemd/system ]; then
    if systemctl cat docker.service >/dev/null 2>&1 && ! systemctl is-active --quiet docker.service; then
      quietly systemctl enable --now docker.service
      report changed yes
    fi
  elif [ -x /etc/init.d/docker ] && [ ! -S /run/docker.sock ]; then
    quietly /etc/init.d/docker start
    for _ in $(seq 60); do [ -S /run/docker.sock ] || sleep 1; done
    report changed yes
  fi
}

# PART: prints the directory of one of a release's three parts, which is named as its archive is.
location() {
  case $1 in
    swarmlet-*) echo "$base/releases/${1#swarmlet-}" ;;
    *) echo "$base/layers/$1" ;;
  esac
}

# PART...: prints those that the host lacks. If it has all, and they do not start, it needs them all again.
missing_parts() {
  parts='' programs=''
  for part; do
    [ -d "$(location "$part")" ] || parts="$parts $part"
    case $part in swarmlet-*) programs=$(location "$part")/bin ;; esac
  done
  if [ -z "$parts" ]; then
    starts "$programs/swarmlet" && "$programs/python" -c 'import swarmlet.node.daemon' 2>/dev/null || parts=$*
  fi
  check_space $parts
  echo $parts
}

# PART...: fails unless these fit, with their archives. A manager whose disk is full stops.
check_space() {
  needed_mb=0 directory=$base
  for part; do
    case $part in swarmlet-*) needed_mb=$((needed_mb + 50)) ;; *) needed_mb=$((needed_mb + 200)) ;; esac
  done
  until [ -d "$directory" ]; do directory=$(dirname "$directory"); done
  free_mb=$(df -Pm "$directory" | awk 'END { print $4 }')
  # What an interrupted copy has left is removed before the next one.
  free_mb=$((free_mb + $(du -smc "$base"/staging.* 2>/dev/null | awk 'END { print $1 + 0 }')))
  [ "$free_mb" -ge "$needed_mb" ] || fail "$directory has $free_mb MB free, and the release needs $needed_mb MB"
}

# PART...
missing() {
  parts=$(missing_parts "$@")
  report missing "$parts"
}

# Reports a new folder for archives, which `unpack` removes. It replaces that of an interrupted run.
stage() {
  lock
  discard "$base"/staging.*
  report folder "$(mktemp -d "$base/staging.XXXXXX")"
}

# FOLDER [PART...]: installs these of its archives, or all, beside the release that runs.
unpack() {
  folder=$1
  shift
  # shellcheck disable=SC2046 # a list of names
  [ "$#" != 0 ] || set -- $(archives_in "$folder")
  check_platform
  for part; do
    case $part in
      swarmlet-* | *-"$(uname -m)"-*) ;;
      *) fail "$part is for another processor: make the bundle with --arch $(uname -m)" ;;
    esac
  done
  lock
  mkdir -p "$base/layers" "$base/releases"
  work=$(mktemp -d "$base/staging.XXXXXX")
  trap 'rm -rf "$work"; case $folder in "$base"/staging.*) rm -rf "$folder" ;; esac' EXIT
  for part; do
    mkdir "$work/$part"
    quietly tar -xzf "$folder/$part.tar.gz" -C "$work/$part" || fail "cannot unpack $part.tar.gz in $base"
    # A release names its directories in these files.
    if [ -e "$work/$part/pyvenv.cfg" ]; then
      (cd "$work/$part" && sed -i "1s|/opt/swarmlet|$base|" pyvenv.cfg bin/swarmlet lib/*/*/libraries.pth)
    fi
    # After a power failure, the directory must not stand for files that are empty.
    sync -f "$work"
    target=$(location "$part")
    [ ! -e "$target" ] || mv "$target" "$work/$part.replaced"
    mv "$work/$part" "$target"
  done
}

# FOLDER: prints the names of the parts whose archives it has.
archives_in() {
  for archive in "$1"/*.tar.gz; do basename "$archive" .tar.gz; done
}

# RELEASE [FLAG...]: has the service run it, by `system install` with these flags.
activate() {
  release=releases/$1
  shift
  case " $* " in *" --dry-run "*) exec "$base/$release/bin/swarmlet" system install "$@" ;; esac
  lock
  previous=$(readlink "$base/current" || true)
  # Of an installation in a virtual environment too, which has no link `current`.
  previous_program=$(readlink "$command" || true)
  if [ "$previous" != "$release" ]; then
    # If the installer would refuse this host, the release that runs stays.
    [ -z "$previous$previous_program" ] || quietly "$base/$release/bin/swarmlet" system install --dry-run "$@"
    # A release of 0.12 has no layers, and its installer does not record that it has started.
    [ -z "$previous" ] || [ -e "$base/$previous/layers" ] || ln -sfn "$previous" "$base/good"
    ln -sfn "$release" "$base/current"
  fi
  # A daemon records its version there before it writes anything else.
  version_file=$(state_directory)/version.json
  last_writer=$(cat "$version_file" 2>/dev/null || true)
  # Nothing is written to the connection until all is done, since it may have broken.
  status=0 errors_file=$(mktemp)
  output=$("$base/current/bin/swarmlet" system install "$@" 2>"$errors_file") || status=$?
  errors=$(cat "$errors_file" && rm "$errors_file")
  [ "$status" = 0 ] || fail "$errors$(deselect "$@")"
  prune
  sync -f "$base"
  [ -z "$errors" ] || echo "$errors" >&2
  echo "$output"
  case "$output" in "Nothing to change"*) ;; *) report changed yes ;; esac
}

# [FLAG...]: after `activate` has failed, returns to the previous release if that is safe. Prints the outcome.
deselect() {
  [ "$previous" != "$release" ] && [ -n "$previous$previous_program" ] || return 0
  if [ "$(cat "$version_file" 2>/dev/null)" != "$last_writer" ]; then
    printf '\nThe new release stays selected, because it has opened the state of this node.'
    return
  fi
  if [ -n "$previous" ]; then
    ln -sfn "$previous" "$base/current"
    previous_program=$base/current/bin/swarmlet
  else
    rm "$base/current"
  fi
  if errors=$(quietly "$previous_program" system install "$@" 2>&1); then
    printf '\nThe previous release runs again.'
  else
    printf '\nThe previous release is selected again, but does not start either: %s' "$errors"
  fi
}

# After `release` has started for the first time: keeps it, the last one that started before it, and their layers.
prune() {
  last_good=$(readlink "$base/good" || true)
  [ "$last_good" != "$release" ] || return 0
  for path in "$base"/releases/*; do
    case ${path#"$base"/} in "$release" | "$last_good") ;; *) discard "$path" ;; esac
  done
  for path in "$base"/layers/*; do
    grep -Fqsx "${path##*/}" "$base"/releases/*/layers || discard "$path"
  done
  discard "$base"/staging.* "$base/wheels"
  ln -sfn "$release" "$base/good"
}

# [FLAG...]: installs the release in this script's folder, which `swarmlet system bundle` has made.
install() {
  report() { :; }
  [ "$(id -u)" = 0 ] || fail "this changes the host: run it as root"
  bundled=$(archives_in "$script_folder")
  [ "$(echo "$bundled" | wc -l)" = 3 ] ||
    fail "$script_folder does not have the three archives of one release: delete it, and copy the bundle again"
  parts=$(missing_parts $bundled)
  [ -z "$parts" ] || (unpack "$script_folder" $parts)
  activate "$(echo "$bundled" | sed -n 's/^swarmlet-//p')" "$@"
}

# A host that is a container has the boot id of another's kernel, but a first process of its own.
boot_id() { echo "$(cat /proc/sys/kernel/random/boot_id)-$(sed 's/.*) //' /proc/1/stat | cut -d' ' -f20)"; }
boot() { report boot "$(boot_id)"; }

# BOOT: reboots, unless that has happened or begun.
end_boot() {
  [ "$(boot_id)" = "$1" ] || return 0
  if [ ! -d /run/systemd/system ]; then
    shutdown -r now
  elif [ "$(systemctl is-system-running)" != stopping ]; then
    systemctl reboot
  fi
}

# [FLAG...]: undoes `activate` and `unpack`, and reports what is left.
uninstall() {
  lock
  # After an interrupted run the link in the PATH may be gone.
  program=$base/current/bin/swarmlet
  [ -x "$program" ] || program=$(command -v swarmlet || true)
  if [ -n "$program" ]; then
    starts "$program" || fail 'Swarmlet does not start there: first run "swarmlet node upgrade USER@HOST"'
    output=$("$program" system uninstall "$@")
  fi
  rm -f "$base/current" "$base/good"
  discard "$base/releases" "$base/layers" "$base"/staging.*
  rm "$base/lock"
  rmdir --ignore-fail-on-non-empty "$base"
  named=$(echo "${output:-}" | sed -n 's/^Kept //p')
  report kept "$(ls -d $named /var/lib/swarmlet "$base" 2>/dev/null | uniq | tr '\n' ' ')"
}

# IMAGE
pull() {
  docker image inspect "$1" >/dev/null 2>&1 || quietly docker pull "$1"
}

# USER: lets them use the daemon.
admit() {
  case " $(id -nG "$1") " in
    *" swarmlet "*) ;;
    *) usermod --append --groups swarmlet "$1" && report changed yes ;;
  esac
}

"$@" </dev/null
