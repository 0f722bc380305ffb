#!/bin/sh
# The only program of the twin's images. Paths are relative to the folder below which all mounts lie.
name=$2

write_into() {
  for folder; do echo "task-$T_VERSION" >"$folder/$name.out"; done
}

# `sites.py` reads the same from outside, which costs less than a process in the container.
look() {
  busybox env | busybox grep '^T_'
  busybox grep -H '' /etc/image
  # A repository is not deployed, and the other file is Swarmlet's record of a folder.
  busybox find . -name .git -prune -o -type f ! -name .swarmlet-files -exec busybox grep -H -m 1 '' {} +
  return 0
}

case $1 in
serve) # NAME FOLDER...
  trap 'exit 0' TERM
  shift 2
  write_into "$@"
  : >/dev/shm/ready
  busybox sleep 86400 &
  wait
  ;;
migrate) # NAME FOLDER...
  shift 2
  busybox sleep 1
  write_into "$@"
  ;;
look) look ;;
save) look && busybox mkdir -p "$(busybox dirname "$2")" && echo "$3" >"$2" ;;
delete) look && busybox rm -f "$2" ;;
exit) look && exit "$2" ;;
esac
