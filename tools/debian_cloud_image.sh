#!/bin/sh
# A disk for tests of virtual machines, made as Debian makes its genericcloud image: Debian 13 for amd64 as
# qcow2, with cloud-init, netplan, the cloud kernel and GRUB for BIOS and UEFI, without a user or an engine.
#
#   tools/debian_cloud_image.sh            prints where it is, and makes it first if there is none
#   tools/debian_cloud_image.sh prepared   the same with the packages that an installation adds, to save time
#
# Unlike Debian's, it needs no network: apt installs from /srv, cloud-init looks only for a NoCloud
# seed, and nothing asks for the time or for updates. It has no AppArmor, whose profiles take minutes to
# compile under emulation. SHA512SUMS lies beside it, as on Debian's server.
#
# It is kept outside of the checkout, for every user to read, and made anew when this file
# changes. Making it needs root, debootstrap, fdisk, mtools and qemu-utils.
set -eu
umask 022
export LC_ALL=C DEBIAN_FRONTEND=noninteractive
kind=${1:-plain}
cache=/var/cache/swarmlet/cloud/$(sha256sum <"$0" | cut -c 1-12)
name=debian-13-genericcloud-amd64.qcow2
image=$cache/$kind/$name
root=$cache/root

included="ca-certificates cloud-guest-utils cloud-init curl dbus dosfstools
  e2fsprogs grub-efi-amd64-bin grub-pc-bin iproute2 iputils-ping less libpam-systemd linux-image-cloud-amd64
  netplan.io openssh-server procps python3-apt sudo systemd-resolved systemd-sysv udev zstd"
# What the installer and the Ansible roles ask for.
offered="docker.io docker-cli iptables nftables"
# In sectors. Debian's layout: the root is partition 1, and the last on the disk, so that it can grow.
bios_start=2048 efi_start=8192 root_start=262144 root_end=6289408

fail() {
  echo "$*" >&2
  exit 1
}

mirror() {
  # shellcheck disable=SC2016 # apt's variables
  apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Origin: Debian' 'Component: main' |
    grep -v -- '-security/*$' | head -n 1
}

# In namespaces, with which everything that it mounts or starts goes.
inside() {
  unshare --mount --pid --fork --mount-proc="$root/proc" chroot "$root" "$@"
}

install_packages() {
  printf '#!/bin/sh\nexit 101\n' >"$root/usr/sbin/policy-rc.d"
  chmod +x "$root/usr/sbin/policy-rc.d"
  inside apt-get update
  inside apt-get install -y --no-install-recommends -o DPkg::Options::=--force-unsafe-io "$@"
  inside apt-get clean
  rm "$root/usr/sbin/policy-rc.d"
}

# shellcheck disable=SC2086 # lists of packages
make_root() {
  [ -n "$(mirror)" ] || apt-get update
  unshare --mount debootstrap --variant=minbase trixie "$root" "$(mirror)"
  # All at once, while there is a name server: the package of systemd-resolved replaces it.
  inside apt-get install -y --no-install-recommends --download-only $included $offered busybox-static
  mkdir -p "$root/srv/packages"
  cp "$root"/var/cache/apt/archives/*.deb "$root/srv/packages"
  offer_packages
  install_packages $included
  configure
}

offer_packages() {
  for package in "$root"/srv/packages/*.deb; do
    dpkg-deb --field "$package"
    printf 'Filename: ./%s\nSize: %s\n' "${package##*/}" "$(stat -c %s "$package")"
    printf 'SHA256: %s\n\n' "$(sha256sum <"$package" | cut -d ' ' -f 1)"
  done >"$root/srv/packages/Packages"
  echo 'deb [trusted=yes] file:/srv/packages ./' >"$root/srv/packages/sources.list"
  # Not in /etc/apt/sources.list, which cloud-init writes.
  cat >"$root/etc/apt/apt.conf.d/90offline" <<END
Dir::Etc::SourceList "/srv/packages/sources.list";
Dir::Etc::SourceParts "/dev/null";
END
}

configure() {
  cat >"$root/etc/fstab" <<END
LABEL=root / ext4 rw,discard,errors=remount-ro,x-systemd.growfs 0 1
LABEL=EFI /boot/efi vfat defaults,umask=077 0 2
END
  cat >"$root/etc/cloud/cloud.cfg.d/01_debian_cloud.cfg" <<END
system_info:
  default_user: {name: debian, sudo: "ALL=(ALL) NOPASSWD:ALL", shell: /bin/bash, lock_passwd: true}
END
  echo 'datasource_list: [NoCloud, None]' >"$root/etc/cloud/cloud.cfg.d/99_offline.cfg"
  mkdir -p "$root/etc/systemd/resolved.conf.d" "$root/boot/efi" "$root/boot/grub"
  printf '[Resolve]\nFallbackDNS=\nLLMNR=no\nMulticastDNS=no\n' >"$root/etc/systemd/resolved.conf.d/offline.conf"
  ln -sf ../run/systemd/resolve/stub-resolv.conf "$root/etc/resolv.conf"
  inside systemctl enable systemd-networkd
  inside systemctl mask apt-daily.timer apt-daily-upgrade.timer
  # Under emulation these are slow, and systemd's limits are short.
  inside systemctl mask e2scrub_reap.service ldconfig.service systemd-journal-catalog-update.service
  mkdir -p "$root/etc/systemd/system.conf.d"
  printf '[Manager]\nDefaultTimeoutStartSec=15min\nDefaultDeviceTimeoutSec=15min\n' >"$root/etc/systemd/system.conf.d/slow.conf"
  kernel=$(ls "$root/usr/lib/modules")
  cat >"$root/boot/grub/grub.cfg" <<END
search --set=root --label root
linux /boot/vmlinuz-$kernel root=LABEL=root ro console=ttyS0,115200 mitigations=off nosoftlockup cryptomgr.notests
initrd /boot/initrd.img-$kernel
boot
END
  # Written by the first boot of each machine.
  echo uninitialized >"$root/etc/machine-id"
  rm -f "$root"/etc/ssh/ssh_host_* "$root/etc/hostname" "$root/var/lib/dbus/machine-id"
}

# PLATFORM MODULE...: prints GRUB's image. grub-install would need the disk as a device.
grub_image() {
  platform=$1
  shift
  inside grub-mkimage --format "$platform" --prefix '(hd0,gpt1)/boot/grub' part_gpt ext2 normal search linux "$@"
}

# FILE OFFSET: writes its input there.
write_at() {
  dd of="$1" bs=1M seek="$2" oflag=seek_bytes conv=notrunc status=none
}

make_disk() {
  disk=$cache/disk
  rm -rf "$disk" "$root"/var/lib/apt/lists/*
  truncate -s 3G "$disk"
  sfdisk "$disk" <<END
label: gpt
${disk}1: start=$root_start, size=$((root_end - root_start)), type=4F68BCE3-E8CD-4DB1-96E7-FBCAF984B709
${disk}14: start=$bios_start, size=$((efi_start - bios_start)), type=21686148-6449-6E6F-744E-656564454649
${disk}15: start=$efi_start, size=$((root_start - efi_start)), type=uefi
END
  mkfs.ext4 -q -F -L root -d "$root" -E offset=$((root_start * 512)) "$disk" $(((root_end - root_start) / 2))k

  head -c 440 "$root/usr/lib/grub/i386-pc/boot.img" | write_at "$disk" 0
  grub_image i386-pc biosdisk | write_at "$disk" $((bios_start * 512))
  # Each of GRUB's first two sectors says where the next one is: at 2048 and 2049.
  printf '\000\010' | write_at "$disk" 92
  printf '\001\010' | write_at "$disk" $((bios_start * 512 + 500))

  efi=$disk@@$((efi_start * 512))
  mformat -i "$efi" -T $((root_start - efi_start)) -h 64 -s 32 -v EFI
  mmd -i "$efi" EFI EFI/BOOT
  grub_image x86_64-efi efi_gop | mcopy -i "$efi" - ::EFI/BOOT/BOOTX64.EFI

  mkdir -p "$cache/$1"
  qemu-img convert -O qcow2 "$disk" "$cache/new"
  echo "$(sha512sum <"$cache/new" | cut -d ' ' -f 1)  $name" >"$cache/$1/SHA512SUMS"
  mv "$cache/new" "$cache/$1/$name"
}

make_images() {
  rm -rf "$root"
  make_root
  make_disk plain
  # shellcheck disable=SC2086 # a list of packages
  install_packages $offered
  make_disk prepared
  rm -rf "$root" "$cache/disk"
}

case $kind in plain | prepared) ;; *) fail "usage: $0 [prepared]" ;; esac
if [ ! -e "$image" ]; then
  [ "$(id -u)" = 0 ] || fail "making the image needs root: run $0 as root once"
  for program in debootstrap sfdisk mformat qemu-img; do
    command -v "$program" >/dev/null || fail "not installed: $program; on Debian \`apt-get install debootstrap fdisk mtools qemu-utils\`"
  done
  mkdir -p "$cache"
  exec 9>"$cache/lock"
  flock 9
fi
if [ ! -e "$image" ]; then
  exec 8>&2
  trap '[ $? = 0 ] || { echo "the image could not be made; the end of $cache/log:"; tail -n 5 "$cache/log"; } >&8' EXIT
  make_images >"$cache/log" 2>&1
fi
echo "$image"
