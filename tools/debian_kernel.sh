#!/bin/sh
# Debian's stock kernel for virtual machines, unpacked and not installed, for tests/ipvs:
#
#   tools/debian_kernel.sh          prints where it is, and fetches it first if there is none
#
# It is kept outside of the checkout; remove it to have the newest one fetched. Needs root and kmod.
set -eu
kernel=/var/cache/swarmlet/kernel

package() {
  apt-cache depends linux-image-cloud-amd64 2>/dev/null | sed -n 's/.*Depends: \(linux-image-.*\)/\1/p'
}

if [ ! -d "$kernel" ]; then
  mkdir -p "$(dirname "$kernel")"
  scratch=$(mktemp -d "$kernel.XXXXXX")
  trap 'rm -rf "$scratch"' EXIT
  cd "$scratch"
  [ -n "$(package)" ] || apt-get update -qq
  apt-get download -qq -o APT::Sandbox::User=root "$(package)"
  dpkg-deb -x ./*.deb root
  # Since Debian 13 the modules are below /usr.
  [ -d root/lib ] || ln -s usr/lib root/lib
  depmod -b root "$(ls root/lib/modules)"
  mv -T root "$kernel"
fi
echo "$kernel"
