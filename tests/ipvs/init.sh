#!/bin/busybox sh
# The first process of the virtual machine of qemu.py: runs /out/command and powers off.
#
# The root is the machine's own, read-only, under a tmpfs: whatever is written there is gone afterwards.
# Only /out is a directory of the machine. From the kernel's command line: SWARMLET_MODULES.
/bin/busybox --install -s /bin
mount -t proc proc /proc
for module in /modules/*; do insmod "$module"; done

mkdir /machine /scratch /new
mount -t virtiofs -o ro root /machine
mount -t tmpfs scratch /scratch
mkdir /scratch/upper /scratch/work
mount -t overlay -o lowerdir=/machine,upperdir=/scratch/upper,workdir=/scratch/work root /new
cd /new || exit 1

mkdir -p out "usr/lib/modules/$(uname -r)"
mount -t virtiofs out out
mount --bind "/machine$SWARMLET_MODULES" "usr/lib/modules/$(uname -r)"
mount -t proc proc proc
mount -t sysfs sys sys
mount -t cgroup2 cgroup sys/fs/cgroup
mount -t devtmpfs dev dev
mount -t tmpfs run run
mkdir -p run/lock run/netns dev/shm dev/pts
mount -t tmpfs shm dev/shm
mount -t devpts devpts dev/pts
ln -s /proc/self/fd dev/fd
# Engines cannot keep their images on the overlay. The checkout may be in the machine's /tmp.
mkdir machine-tmp
mount --bind tmp machine-tmp
mount -t tmpfs tmp tmp
(cd tmp && ln -s ../machine-tmp/* .)
ip link set lo up

export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LANG=C.UTF-8
# Not /tmp, where the links have the names that pytest wants.
export TMPDIR=/dev/shm
# Hosts have this machine's disk and engine: another Debian's files would be read and compiled under emulation.
export SWARMLET_LAB_ROOT=
exec switch_root /new /bin/sh -c '/out/command >/out/console.log 2>&1 </dev/null; echo o >/proc/sysrq-trigger; sleep 60'
