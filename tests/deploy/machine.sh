#!/bin/sh
# The first process of a machine with systemd: `sh machine.sh DIRECTORY NAME GROUP`, in network, mount, pid,
# uts and ipc namespaces of its own. Its disk is this machine's, or the root file system that MACHINE_DISK
# names; what it changes lies in DIRECTORY.
set -eu
directory=$1 name=$2 group=$3 root=$1/root
[ $$ = 1 ] || { echo "not the first process of a machine" >&2; exit 1; }

if [ "${4:-}" != inside ]; then
  # The machine begins when it has been plugged in; it ends with whoever was to do that.
  echo up
  read -r _
  # A place of its own in every hierarchy of control groups: all of them that it will see.
  for hierarchy in $(awk '$3 == "cgroup" || $3 == "cgroup2" { print $2 }' /proc/mounts); do
    mkdir -p "$hierarchy/$group"
    for setting in cpuset.cpus cpuset.mems; do
      [ ! -e "$hierarchy/$group/$setting" ] || cat "$hierarchy/$setting" >"$hierarchy/$group/$setting"
    done
    for setting in memory.limit_in_bytes memory.max; do
      [ ! -e "$hierarchy/$group/$setting" ] || [ -z "${MACHINE_MEMORY:-}" ] ||
        echo "$MACHINE_MEMORY" >"$hierarchy/$group/$setting"
    done
    echo 0 >"$hierarchy/$group/cgroup.procs"
  done
  exec unshare --cgroup sh "$0" "$directory" "$name" "$group" inside
fi

mkdir -p "$directory/changes" "$directory/work" "$directory/docker" "$directory/containerd" "$root"
mount -t overlay overlay "$root" -o "lowerdir=${MACHINE_DISK:-/},upperdir=$directory/changes,workdir=$directory/work"

mount -t proc proc "$root/proc"
# Settings that are the kernel's are this machine's too: only those of the network can be changed.
mount --bind "$root/proc/sys" "$root/proc/sys"
mount --bind "$root/proc/sys/net" "$root/proc/sys/net"
mount -o remount,bind,ro "$root/proc/sys"

mount -t sysfs -o ro sysfs "$root/sys"
mount -t tmpfs -o mode=755 tmpfs "$root/sys/fs/cgroup"
awk '$3 == "cgroup" || $3 == "cgroup2" { print $2, $3, $4 }' /proc/mounts |
  while read -r hierarchy kind options; do
    place=$root/sys/fs/cgroup/${hierarchy##*/}
    mkdir "$place"
    if [ "$kind" = cgroup2 ]; then options=rw; else options=${options#rw,relatime,}; fi
    mount -t "$kind" -o "$options" cgroup "$place"
  done

for where in run tmp dev; do mount -t tmpfs -o mode=755 tmpfs "$root/$where"; done
chmod 1777 "$root/tmp"
for device in null zero full random urandom tty; do
  touch "$root/dev/$device"
  mount --bind "/dev/$device" "$root/dev/$device"
done
mkdir "$root/dev/pts" "$root/dev/shm"
mount -t devpts -o newinstance,ptmxmode=0666,mode=620,gid=5 devpts "$root/dev/pts"
ln -s pts/ptmx "$root/dev/ptmx"
ln -s /proc/self/fd "$root/dev/fd"
mount -t tmpfs -o mode=1777 tmpfs "$root/dev/shm"

# Tests run their own environment's pip there, which the machine's /tmp would hide.
case $MACHINE_PYTHON in /tmp/*)
  mkdir -p "$root$MACHINE_PYTHON"
  mount --bind -o ro "$MACHINE_PYTHON" "$root$MACHINE_PYTHON"
  ;;
esac

# What a package index would offer.
mkdir -p "$root/srv/wheels"
mount --bind "$directory/../wheels" "$root/srv/wheels"

# An engine's layers cannot lie on an overlay.
mkdir -p "$root/var/lib/docker" "$root/var/lib/containerd"
mount --bind "$directory/docker" "$root/var/lib/docker"
mount --bind "$directory/containerd" "$root/var/lib/containerd"

if [ ! -e "$directory/installed" ]; then
  # Nothing of what this machine starts at boot, but sshd.
  rm -rf "$root"/etc/systemd/system/* "$root"/etc/rc?.d "$root/var/log/journal"
  mkdir -p "$root/etc/systemd/system/multi-user.target.wants" "$root/run/sshd"
  ln -s /lib/systemd/system/ssh.service "$root/etc/systemd/system/multi-user.target.wants/"
  ln -s /lib/systemd/system/multi-user.target "$root/etc/systemd/system/default.target"
  echo "$name" >"$root/etc/hostname"
  # Without an id it would be a first boot, at which Debian enables every service there is.
  tr -d - </proc/sys/kernel/random/uuid >"$root/etc/machine-id"
  # Nothing is fetched there, so what could be need not be read for every package.
  [ -n "${MACHINE_DISK:-}" ] || rm -rf "$root"/var/lib/apt/lists/* "$root"/var/cache/apt/*.bin
  # Most of what a release brings is never run.
  printf '[install]\ncompile = no\n' >"$root/etc/pip.conf"
  # Would be read for every command that comes by SSH.
  rm -f "$root/root/.bashrc" "$root/root/.profile"
  touch "$directory/installed"
fi
hostname "$name"

cd "$root"
mkdir -p mnt/old
pivot_root . mnt/old
# Commands are run here only once /run/lab-host says whose root this is: see `hosts.inside`.
exec chroot . sh -c 'umount -l /mnt/old && echo "$0" >/run/lab-host &&
  exec env -i container=lab /lib/systemd/systemd --show-status=1' "$directory" >/dev/null 2>&1 </dev/null
