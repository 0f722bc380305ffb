# What `swarm init HOST`, `node add` and `node upgrade` run on a host, as root: `sh -s STEP [ARGUMENT...]`.
# It gets Swarmlet there, in the directories that the Ansible roles use; `system install` does the rest.
# The service runs a copy of it for the step `repair`.
# Every step can be repeated. Lines that begin with "swarmlet:" are for the caller.
set -eu
umask 022
cd /
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin LC_ALL=C.UTF-8
base=/opt/swarmlet
command=/usr/local/bin/swarmlet
renewal_mark=/run/swarmlet-renewal-tried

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

python() {
  for each in python3 python3.15 python3.14 python3.13 python3.12 python3.11; do
    if "$each" -c "import sys; $1; sys.exit(sys.version_info < (3, 11))" 2>/dev/null; then
      echo "$each"
      return
    fi
  done
}

# By the interpreter's real name: after an upgrade of the distribution, python3 is another version.
make_environment() {
  interpreter=$(python 'import ensurepip, venv')
  [ -n "$interpreter" ] || fail "there is no Python 3.11 or newer with venv: install one"
  real=$(readlink -f "$(command -v "$interpreter")")
  quietly "$real" -m venv --without-pip "$1"
  unpack_pip "$1" 2>/dev/null || quietly "$real" -m venv "$1"
}

# DIRECTORY: gives that environment the packages that venv would. venv takes seconds to compile all of them.
unpack_pip() {
  "$1/bin/python" -I - <<'END' || return
import ensurepip, pathlib, shutil, sys, sysconfig, zipfile

site = pathlib.Path(sysconfig.get_path("purelib"))
folder = sysconfig.get_config_var("WHEEL_PKG_DIR") or pathlib.Path(ensurepip.__file__).with_name("_bundled")
for name in ("pip", "setuptools") if sys.version_info < (3, 12) else ("pip",):
    (wheel,) = pathlib.Path(folder).glob(f"{name}-*.whl")
    for earlier in (*site.glob(name), *site.glob(f"{name}-*.dist-info")):
        shutil.rmtree(earlier)
    zipfile.ZipFile(wheel).extractall(site)
END
  write_program "$1" pip 'import runpy; runpy.run_module("pip", run_name="__main__")'
}

# DIRECTORY NAME CODE
write_program() {
  printf '#!%s/bin/python\n%s\n' "$1" "$3" >"$1/bin/$2"
  chmod +x "$1/bin/$2"
}

# PROGRAM: whether it starts. It does not once the Python that it was installed for is gone.
starts() { "$1" --version >/dev/null 2>&1; }
is_broken() { { [ -L "$command" ] || [ -e "$command" ]; } && ! starts "$command"; }

needs_engine() {
  ! grep -Eqs '^[^#]*(--runtime[= ]process|--docker-host|DOCKER_HOST=)' /etc/default/swarmlet
}

# Whether the distribution's own python3, installed or not, is older than 3.11.
has_old_python() {
  has python3 && return
  # shellcheck source=/dev/null
  case "$(. /etc/os-release && echo "$ID ${VERSION_ID:-}")" in
    "debian 10" | "debian 11" | "ubuntu 20."* | "ubuntu 22."*) return 0 ;;
    *) return 1 ;;
  esac
}

check() {
  report system "$(uname -s)"
  report kernel "$(uname -r)"
  # shellcheck source=/dev/null
  report distribution "$(. /etc/os-release && echo "$PRETTY_NAME")"
  report hostname "$(uname -n)"
  report addresses "$(hostname -I 2>/dev/null)"
  report python "$(python pass)"
  report venv "$(python 'import ensurepip, venv')"
  if has dockerd || [ -S /run/docker.sock ] || ! needs_engine; then report engine yes; fi
  if has dockerd && ! has docker; then report no_client yes; fi
  if has nft || ! needs_engine; then report nftables yes; fi
  if has apt-get; then report apt yes; fi
  if [ -z "$(python pass)" ] && has_old_python; then report old_python yes; fi
  if needs_engine && ! has dockerd; then
    if [ -e /snap/bin/docker ]; then report snap yes; fi
    if docker --version 2>/dev/null | grep -qi podman; then report podman yes; fi
  fi
  if [ -e /etc/systemd/system/swarmlet.service ] || [ -e /etc/init.d/swarmlet ]; then
    [ -e /etc/sysctl.d/60-swarmlet.conf ] || report without_kernel_settings yes
  fi
  if [ -e /var/lib/swarmlet/node.json ]; then report member yes; fi
  if is_broken; then
    report broken yes
    report release "$(readlink "$base/current" | sed 's|.*/||')"
    report node_id "$(sed -n 's/.*"node_id": "\([^"]*\)".*/\1/p' /var/lib/swarmlet/node.json 2>/dev/null)"
  elif has swarmlet; then
    format='{{.Swarm.LocalNodeState}},{{.Swarm.NodeID}},{{with .Swarm.Cluster}}{{.ID}}{{end}}'
    report node "$(swarmlet -H unix:///run/swarmlet/swarmlet.sock system info --format "$format" 2>/dev/null)"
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

# RELEASE: makes its environment, and reports which wheels fit it.
prepare() {
  lock
  release=$base/releases/$1
  if [ -e "$release/complete" ] && starts "$release/bin/swarmlet"; then
    report complete yes
    return
  fi
  rm -rf "$release"
  make_environment "$release"
  mkdir "$release/wheels"
  # pip promises no such module, but takes a second to start.
  tags=$("$release/bin/python" -c 'from pip._vendor.packaging import tags; print(*tags.sys_tags())' 2>/dev/null) ||
    tags=$("$release/bin/python" -m pip debug --verbose 2>/dev/null | sed -n '/^Compatible tags/,$s/^  //p')
  report tags "$(echo "$tags" | tr '\n' ' ')"
  report python_version "$("$interpreter" -c 'import platform; print(platform.python_version())')"
  report machine "$(uname -m)"
}

# RELEASE WHEEL [FLAG...]: installs it with what it needs, in the versions of `constraints.txt`.
unpack() {
  lock
  release=$base/releases/$1 wheel=$2
  shift 2
  pip_install --constraint "$release/wheels/constraints.txt" --find-links "$release/wheels" "$@" \
    "$release/wheels/$wheel"
  finish_release
}

# RELEASE [WHEEL]: installs the wheels that are there. They are copies of what pip has installed on the caller's
# computer, in the tested versions: nothing is left to resolve, and pip would take five times as long.
# With WHEEL, which is Swarmlet's own, they are all that it needs, and `unpack` does not follow.
extract() {
  lock
  release=$base/releases/$1 wheel=${2:-}
  quietly "$release/bin/python" -I - "$release"/wheels/*.whl <<'END'
import sys, sysconfig, zipfile

for wheel in sys.argv[1:]:
    zipfile.ZipFile(wheel).extractall(sysconfig.get_path("purelib"))
END
  [ -n "$wheel" ] || return 0
  write_program "$release" swarmlet 'from swarmlet.__main__ import main; main()'
  compile_code
  finish_release
}

finish_release() {
  # For `repair`: Swarmlet's own wheel, and the tested versions for every Python.
  mkdir -p "$release/source"
  cp "$release/wheels/$wheel" "$release/source/"
  cp "$release"/lib/python*/site-packages/swarmlet/install/files/requirements.txt "$release/source/"
  rm -r "$release/wheels"
  mark_complete
}

pip_install() {
  quietly "$release/bin/python" -m pip install --quiet --disable-pip-version-check --no-cache-dir \
    --only-binary=grpcio,cryptography --retries 2 --no-compile "$@"
  compile_code
}

# pip would compile every file, though most are never imported. The daemon compiles the libraries that it starts
# with. This is for what it loads later, and for the commands of users who may not write here.
compile_code() {
  for each in "$release"/lib/python*/site-packages; do
    "$release/bin/python" -m compileall -q "$each/swarmlet" "$each/aiohttp" "$each/yaml" >/dev/null || true
  done
}

mark_complete() {
  # Before the mark: after a power failure it must not stand for files that are empty.
  sync -f "$release"
  touch "$release/complete"
}

# PAUSE: before the daemon starts. If that cannot, installs its release again, for the host's present Python.
# A failure takes PAUSE seconds more, since systemd tries again at once.
repair() {
  if ! is_broken; then
    follow_python
    return
  fi
  echo "Swarmlet does not start, probably because the host's Python has changed:" \
    "$("$command" --version 2>&1 | tail -n 1)"
  release=$(readlink -f "$base/current" || true)
  if [ -e "$release/source/requirements.txt" ]; then
    echo "Installing it again, with the dependencies from this host's package index."
    # A process of its own: in a condition, `set -e` would not end it at the first failure.
    if sh "$0" reinstall "$release" && ! is_broken; then
      echo "Swarmlet was installed again."
      return
    fi
  fi
  echo 'To bring this node back, run "swarmlet node upgrade USER@HOST" on the computer that manages the swarm.'
  echo 'With Ansible, run upgrade.yml. If it was installed by hand, install it again in a new virtual environment.'
  exec sleep "$1"
}

# DIRECTORY: of a release. Its packages for the former Python stay until those for the present one are there.
reinstall() {
  lock
  release=$1
  is_broken || return 0
  [ -e "$release/source/requirements.txt" ] || fail "$release is being replaced"
  rm -f "$release/complete" "$release"/bin/python*
  make_environment "$release"
  install_from_source --force-reinstall
  present=$("$release/bin/python" -c 'import sys; print("python%d.%d" % sys.version_info[:2])')
  for each in "$release"/lib/python*; do
    [ "${each##*/}" = "$present" ] || rm -rf "$each"
  done
  mark_complete
}

install_from_source() { pip_install "$@" --constraint "$release/source/requirements.txt" "$release"/source/*.whl; }

# PROGRAM: prints 13 for Python 3.13, and 0 if it does not run.
minor_version() { "$1" -S -c 'import sys; print(sys.version_info[1])' 2>/dev/null || echo 0; }

# Debian keeps its former Python after an upgrade, until `apt autoremove` takes it from under the running daemon.
# So a release that still starts is installed again too, if python3 is newer than its own.
follow_python() {
  release=$(readlink -f "$base/current" || true)
  [ -e "$release/source/requirements.txt" ] || return 0
  newest=$(minor_version python3)
  [ "$newest" -gt "$(minor_version "$release/bin/python")" ] || return 0
  # The daemon waits meanwhile. So this is tried once after a boot, and not while `activate` restarts the daemon.
  if [ -e "$renewal_mark" ] || ! flock -n "$base/lock" true; then return; fi
  touch "$renewal_mark"
  echo "The host has Python 3.$newest now. Installing Swarmlet for it, with the dependencies from its package index."
  if timeout 200 sh "$0" renew "$release" "$newest"; then
    echo "Swarmlet was installed again."
    return
  fi
  echo 'That has failed, so Swarmlet keeps using the former Python, which "apt autoremove" would remove.'
  echo 'Drain this node, run "apt autoremove", and reboot. If the node stays Down, run "swarmlet node upgrade".'
}

# DIRECTORY MINOR: installs that release for python3 beside itself, so that a failure leaves it working.
renew() {
  lock
  python3 -c 'import ensurepip, venv' 2>/dev/null || fail "python3 has no venv: install the package python3-venv"
  release=${1%.python3.*}.python3.$2
  rm -rf "$release"
  make_environment "$release"
  cp -r "$1/source" "$release/"
  install_from_source
  starts "$release/bin/swarmlet" || fail "Swarmlet does not start with Python 3.$2"
  mark_complete
  ln -sfn "releases/${release##*/}" "$base/current"
}

# RELEASE [FLAG...]: has the service run it, and removes the releases from before the last one.
activate() {
  lock
  name=$1 before=$(readlink "$base/current" || true)
  shift
  if [ "$before" != "releases/$name" ]; then
    # If the installer would refuse this host, the release that runs stays.
    [ -z "$before" ] || quietly "$base/releases/$name/bin/swarmlet" system install --dry-run "$@"
    ln -sfn "releases/$name" "$base/current"
    for each in "$base"/releases/*; do
      case "releases/${each##*/}" in "releases/$name" | "$before") ;; *) rm -rf "$each" ;; esac
    done
  fi
  output=$("$base/current/bin/swarmlet" system install "$@")
  case "$output" in "Nothing to change"*) return ;; esac
  # What the daemon has just compiled must not be cut short by a power failure.
  sync -f "$base"
  report changed yes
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

# [FLAG...]: undoes `activate` and `prepare`, and reports what is left.
uninstall() {
  lock
  # After an interrupted run the link in the PATH may be gone.
  program=$base/current/bin/swarmlet
  [ -x "$program" ] || program=$(command -v swarmlet || true)
  if [ -n "$program" ]; then
    starts "$program" || fail 'Swarmlet does not start there: first run "swarmlet node upgrade USER@HOST"'
    output=$("$program" system uninstall "$@")
  fi
  rm -f "$base/current"
  rm -rf "$base/releases" "$base/lock"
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
