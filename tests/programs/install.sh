#!/usr/bin/env bash
# Unpacks the programs of this suite that Debian's base lacks below /var/cache/swarmlet. Starts no service.
# Needs root, apt's lists, python3-venv, micromamba, and a JDK. Keeps what is there already.
set -uo pipefail
cache=/var/cache/swarmlet/programs
mkdir -p "$cache"
status=0

# provide NAME COMMAND...: the command fills the folder that it gets as its first argument.
provide() {
  local folder=$cache/$1
  [ ! -e "$folder" ] || return 0
  rm -rf "$folder.new"
  "$2" "$folder.new" "${@:3}" && mv "$folder.new" "$folder" && return
  echo "the cases that need $1 will skip" >&2
  status=1
}
debian() {
  mkdir "$1" && (cd "$1" && apt-get download -qq "${@:2}" 2>/dev/null &&
    for package in *.deb; do dpkg -x "$package" . && rm "$package" || exit; done)
}
pypi() {
  local pip=(/usr/share/python-wheels/pip-*.whl)
  /usr/bin/python3 "${pip[0]}/pip" install -q --root-user-action=ignore --target "$@"
}
conda() { micromamba create -y -q -c conda-forge -p "$@" >/dev/null; }
java_runtime() { jlink --add-modules jdk.httpserver --no-header-files --no-man-pages --output "$1"; }

provide php-fpm debian "$(apt-cache depends php-fpm | awk '/Depends: php/ {print $2; exit}')"
provide dnsmasq debian dnsmasq-base
provide wheels pypi gunicorn uvicorn grpcio
provide node conda nodejs
provide java java_runtime
exit "$status"
