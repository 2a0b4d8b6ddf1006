#!/bin/sh
# Builds the Debian packages mortar and mortar-gluster from a release build, and prints their paths:
#
#   cargo build --release && packaging/build-deb.sh [DIRECTORY]
#
# BUILD=dir takes the binaries from another directory.
set -eu

here=$(cd "$(dirname "$0")" && pwd)
to=$(cd "${1:-.}" && pwd)
build=${BUILD:-$here/../target/release}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
umask 022

version=$("$build/mortar" --version | awk '{print $NF}')
maintainer="The Mortar authors <mortar@mortar.invalid>"

# pack NAME ARCHITECTURE: builds the package from $work/NAME. Standard input has its own control fields.
pack() {
    docs=$work/$1/usr/share/doc/$1
    mkdir -p "$docs" "$work/$1/DEBIAN"
    {
        cat "$here/debian/copyright"
        sed -n '/^Permission is hereby granted/,/^SOFTWARE\.$/{s/^$/./;s/^/ /;p}' "$here/../LICENSE"
    } >"$docs/copyright"
    printf '%s (%s) unstable; urgency=medium\n\n  * %s\n\n -- %s  %s\n' "$1" "$version" \
        "See /usr/share/doc/mortar/NEWS.gz." "$maintainer" "$(date -Rr "$here/../CHANGELOG.md")" |
        gzip -9n >"$docs/changelog.gz"
    (cd "$work/$1" && find lib usr -type f -exec md5sum {} + 2>/dev/null | sort -k2 >DEBIAN/md5sums)
    cat - >"$work/fields"
    cat - "$work/fields" >"$work/$1/DEBIAN/control" <<EOF
Package: $1
Version: $version
Architecture: $2
Maintainer: $maintainer
Section: admin
Priority: optional
Installed-Size: $(du -ks "$work/$1" | cut -f1)
EOF
    dpkg-deb --root-owner-group --build "$work/$1" "$to/$1_${version}_$2.deb" >/dev/null
    echo "$to/$1_${version}_$2.deb"
}

tree=$work/mortar
BUILD=$build DESTDIR=$tree "$here/install.sh" >/dev/null
# With a merged /usr, a package must not ship files under both /sbin and /usr/sbin.
mv "$tree"/sbin/* "$tree/usr/sbin/"
rmdir "$tree/sbin"
# Debian 12 keeps units below /lib.
mv "$tree/usr/lib" "$tree/lib"
set -- "$tree/usr/bin/mortar" "$tree/usr/sbin/brickd" "$tree/usr/sbin/mount.mortar"
strip --remove-section=.comment "$@"
gzip -9n "$tree"/usr/share/man/man[18]/*
ln -s mount.mortar.8.gz "$tree/usr/share/man/man8/mount.fuse.mortar.8.gz"
ln -s mount.mortar.8.gz "$tree/usr/share/man/man8/umount.mortar.8.gz"
install -D -m 644 -t "$tree/usr/share/doc/mortar" "$here"/monitoring/*
gzip -9n <"$here/../CHANGELOG.md" >"$tree/usr/share/doc/mortar/NEWS.gz"
install -D -m 755 -t "$tree/DEBIAN" "$here/debian/postinst" "$here/debian/prerm" "$here/debian/postrm"
install -m 644 -t "$tree/DEBIAN" "$here/debian/triggers"
printf "%s\n" /etc/logrotate.d/mortar /etc/needrestart/conf.d/mortar.conf >"$tree/DEBIAN/conffiles"
# The oldest glibc version that provides all symbols that the binaries use.
libc=$(objdump -T "$@" | grep -o 'GLIBC_[0-9.]*' | sort -Vu | tail -1 | cut -d_ -f2)
pack mortar "$(dpkg --print-architecture)" <<EOF
Depends: libc6 (>= $libc), libgcc-s1, mount
Recommends: logrotate, procps, rsync
Suggests: fuse3, mortar-gluster
Description: distributed file system of directories on ordinary hosts
 Directories on several hosts become one file system, mounted with
 'mount -t mortar'. Each file has up to three replicas, so that the failure
 of a host is only a pause for programs.
EOF

tree=$work/mortar-gluster
mkdir -p "$tree/usr/sbin" "$tree/usr/share/man/man8"
ln -s ../bin/mortar "$tree/usr/sbin/gluster"
ln -s ../man1/mortar.1.gz "$tree/usr/share/man/man8/gluster.8.gz"
for helper in mount.glusterfs mount.fuse.glusterfs; do
    ln -s mount.mortar "$tree/usr/sbin/$helper"
    ln -s mount.mortar.8.gz "$tree/usr/share/man/man8/$helper.8.gz"
done
pack mortar-gluster all <<EOF
Depends: mortar (>= $version)
Conflicts: glusterfs-cli, glusterfs-client, glusterfs-server
Description: command 'gluster' for the Mortar file system
 Under this name, the CLI of Mortar prints what the tools for GlusterFS parse,
 such as Ansible modules and metrics exporters. Lines of type glusterfs in
 /etc/fstab mount Mortar volumes.
EOF
