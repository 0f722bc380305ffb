#!/bin/sh
# `sh offer.sh NAME [CONFLICTS]`, on a machine: an empty package of this name is all that apt could fetch,
# and apt has not heard of it yet.
set -eu
offered=/srv/packages

mkdir -p "$offered/$1/DEBIAN"
printf '%s\n' "Package: $1" 'Version: 1' 'Architecture: all' 'Maintainer: nobody' 'Description: nothing' \
  ${2:+"Conflicts: $2"} >"$offered/$1/DEBIAN/control"
cd "$offered"
dpkg-deb --build "$1" "$1.deb"
{
  cat "$1/DEBIAN/control"
  echo "Filename: ./$1.deb"
  echo "Size: $(stat -c %s "$1.deb")"
  echo "SHA256: $(sha256sum "$1.deb" | cut -d ' ' -f 1)"
} >Packages

rm -rf /etc/apt/sources.list.d /var/lib/apt/lists/*
echo "deb [trusted=yes] file:$offered ./" >/etc/apt/sources.list
