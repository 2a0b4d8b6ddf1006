#!/bin/sh
# Builds a Debian package from a release build, and prints its path:
#
#   cargo build --release && packaging/build-deb.sh [DIRECTORY]
#
# BUILD=dir takes the binaries from another directory.
set -eu

here=$(cd "$(dirname "$0")" && pwd)
to=$(cd "${1:-.}" && pwd)
build=${BUILD:-$here/../target/release}
tree=$(mktemp -d)
trap 'rm -rf "$tree"' EXIT

chmod 755 "$tree"
BUILD=$build DESTDIR=$tree "$here/install.sh" >/dev/null
strip "$tree/usr/sbin/brickd" "$tree/usr/bin/mortar" "$tree/sbin/mount.mortar"
gzip -9n "$tree"/usr/share/man/man[18]/*
# With a merged /usr, a package must not ship files under both /sbin and /usr/sbin.
mkdir -p "$tree/usr/sbin"
mv "$tree"/sbin/* "$tree/usr/sbin/"
rmdir "$tree/sbin"
install -D -m 644 "$here/../LICENSE" "$tree/usr/share/doc/mortar/copyright"
install -m 644 "$here"/monitoring/* "$tree/usr/share/doc/mortar/"

version=$("$build/mortar" --version | awk '{print $NF}')
architecture=$(dpkg --print-architecture)
# The oldest glibc version that provides all symbols that the binaries use.
libc=$(objdump -T "$tree"/usr/bin/mortar "$tree"/usr/sbin/brickd "$tree"/usr/sbin/mount.mortar |
    grep -o 'GLIBC_[0-9.]*' | sort -Vu | tail -1 | cut -d_ -f2)
mkdir "$tree/DEBIAN"
cat >"$tree/DEBIAN/control" <<EOF
Package: mortar
Version: $version
Architecture: $architecture
Maintainer: The developers of Mortar <mortar@localhost>
Depends: libc6 (>= $libc), libgcc-s1, mount
Recommends: logrotate
Section: admin
Priority: optional
Installed-Size: $(du -ks "$tree" | cut -f1)
Description: distributed file system of directories on ordinary hosts
 Directories on several hosts become one file system, mounted with 'mount -t mortar'.
 Every write is on two hosts, and either may fail without any program noticing.
EOF
echo /etc/logrotate.d/mortar >"$tree/DEBIAN/conffiles"
cat >"$tree/DEBIAN/postinst" <<'EOF'
#!/bin/sh
set -e
if [ "$1" = configure ] && [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    # An upgrade restarts a running brickd. A new installation does not enable it.
    systemctl try-restart brickd.service
fi
EOF
cat >"$tree/DEBIAN/prerm" <<'EOF'
#!/bin/sh
set -e
if [ "$1" = remove ] && [ -d /run/systemd/system ]; then
    systemctl disable --now brickd.service
fi
EOF
chmod 755 "$tree/DEBIAN/postinst" "$tree/DEBIAN/prerm"
package=$to/mortar_${version}_$architecture.deb
dpkg-deb --root-owner-group --build "$tree" "$package" >/dev/null
echo "$package"
