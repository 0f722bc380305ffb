#!/bin/sh
# libvirt.sh DIRECTORY: the first process of a host with libvirt, in new network, mount and PID namespaces.
# It keeps all its files in DIRECTORY, and has no way out.
set -eu
cd "$1"
mount -t tmpfs tmpfs /run
# The network devices of this namespace, and no control groups.
mount -t sysfs sysfs /sys
for place in etc var/lib var/log var/cache; do
  mkdir -p "$place"
  mount --bind "$place" "/$place/libvirt"
done
mkdir /var/lib/libvirt/images
# Without a name server to ask, dnsmasq refuses the guests' questions.
: >resolv.conf
mount --bind resolv.conf /etc/resolv.conf
ip link set lo up

echo 'auth_unix_rw = "none"
auth_unix_ro = "none"' >/etc/libvirt/libvirtd.conf
cat >/etc/libvirt/qemu.conf <<END
user = "root"
group = "root"
security_driver = "none"
remember_owner = 0
cgroup_controllers = []
namespaces = []
stdio_handler = "file"
END
# Not by exec: the shell reaps the guests that are switched off.
libvirtd
