#!/bin/sh
# Installs Mortar on this host from a release build:
#
#   cargo build --release && sudo packaging/install.sh
#
# brickd            -> /usr/sbin            the server (with a systemd unit, not enabled)
# mortar            -> /usr/bin             the CLI, with completions and manual pages
# mount-mortar      -> /sbin/mount.mortar   the helper for 'mount -t mortar' (and 'mount -o remount', as
#                                           /sbin/mount.fuse.mortar)
# the manual        -> /usr/share/doc/mortar
#
# BUILD=dir takes the binaries from another directory. DESTDIR=dir installs below another root,
# for package builds. 'install.sh --remove' uninstalls Mortar, and keeps the data in
# /var/lib/mortar and in the bricks.
set -eu

here=$(cd "$(dirname "$0")" && pwd)
build=${BUILD:-$here/../target/release}
root=${DESTDIR:-}
bash_dir=$root/usr/share/bash-completion/completions
zsh_dir=$root/usr/share/zsh/vendor-completions
fish_dir=$root/usr/share/fish/vendor_completions.d
man_dir=$root/usr/share/man
doc_dir=$root/usr/share/doc/mortar
unit_dir=$root/usr/lib/systemd/system
generator=$root/usr/lib/systemd/system-generators/mortar-fstab-generator

fail() {
    echo "install.sh: $1" >&2
    exit 1
}

reload_units() {
    if [ -z "$root" ] && [ -d /run/systemd/system ]; then
        systemctl daemon-reload
    fi
}

remove() {
    if [ -z "$root" ] && [ -d /run/systemd/system ]; then
        systemctl disable --now brickd.service 2>/dev/null || :
    fi
    rm -f "$root/usr/sbin/brickd" "$root/usr/bin/mortar" "$root/sbin/mount.mortar" \
        "$root/sbin/mount.fuse.mortar" "$root/sbin/umount.mortar" \
        "$bash_dir/mortar" "$zsh_dir/_mortar" "$fish_dir/mortar.fish" \
        "$unit_dir/brickd.service" "$root/etc/logrotate.d/mortar" "$man_dir/man1/mortar.1" \
        "$man_dir"/man1/mortar-*.1 "$man_dir/man8/brickd.8" "$man_dir/man8/mount.mortar.8" \
        "$unit_dir/autofs.service.d/mortar.conf" "$root/etc/needrestart/conf.d/mortar.conf"
    rm -rf "$doc_dir" "$generator" "$root/usr/share/mortar"
    reload_units
    echo "Mortar is removed. The brick directories, /var/lib/mortar with the registry and the keys, and"
    echo "/var/log/mortar stay: remove them with 'rm -r' once no pool needs them."
}

[ -n "$root" ] || [ "$(id -u)" -eq 0 ] || fail "run it as root, or set DESTDIR"
case ${1:-} in
--remove)
    remove
    exit 0
    ;;
'') ;;
*) fail "unknown argument '$1' (only --remove is known)" ;;
esac

for program in brickd mortar mount-mortar; do
    [ -x "$build/$program" ] || fail "$build/$program is missing: run 'cargo build --release' first"
done

install -D -m 755 "$build/brickd" "$root/usr/sbin/brickd"
install -D -m 755 "$build/mortar" "$root/usr/bin/mortar"
install -D -m 755 "$build/mount-mortar" "$root/sbin/mount.mortar"
# mount(8) looks for the type in /proc/mounts when it remounts.
ln -sf mount.mortar "$root/sbin/mount.fuse.mortar"
ln -sf mount.mortar "$root/sbin/umount.mortar"
install -D -m 644 "$here/brickd.service" "$unit_dir/brickd.service"
install -D -m 644 "$here/logrotate" "$root/etc/logrotate.d/mortar"
install -D -m 755 "$here/mortar-fstab-generator" "$generator"
install -D -m 755 -t "$root/usr/share/mortar" "$here/prune-updatedb" "$here/nfs-gateway"
install -D -m 644 "$here/autofs-mortar.conf" "$unit_dir/autofs.service.d/mortar.conf"
install -D -m 644 "$here/needrestart.conf" "$root/etc/needrestart/conf.d/mortar.conf"
"$here/prune-updatedb" "$root/etc/updatedb.conf"
# The pages link to each other, so they keep the layout of the source tree.
install -D -m 644 -t "$doc_dir" "$here"/../README.md "$here"/../CHANGELOG.md "$here"/../LICENSE
(cd "$here/.." && find docs -type f) | while read -r page; do
    install -D -m 644 "$here/../$page" "$doc_dir/$page"
done
install -D -m 644 -t "$doc_dir/packaging" "$here/README.md" "$here/Dockerfile" "$here/compose.yml"
for examples in kubernetes monitoring; do
    install -D -m 644 -t "$doc_dir/packaging/$examples" "$here/$examples"/*
done

mkdir -p "$bash_dir" "$zsh_dir" "$fish_dir" "$man_dir/man1" "$man_dir/man8"
"$build/mortar" completions bash >"$bash_dir/mortar"
"$build/mortar" completions zsh >"$zsh_dir/_mortar"
"$build/mortar" completions fish >"$fish_dir/mortar.fish"
"$build/mortar" man "$man_dir/man1" >/dev/null
mv "$man_dir"/man1/*.8 "$man_dir/man8/"
reload_units

echo "Mortar is installed. To set up a pool, follow /usr/share/doc/mortar/docs/start/getting-started.md."
