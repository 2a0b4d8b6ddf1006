#!/bin/sh
# Runs a test program in its own mount, PID and network namespaces, with TMPDIR on its own ext4.
# Its processes, mounts and files disappear when it ends or when its caller dies.
#
#   sandbox.sh [--host-network] PROGRAM [ARGUMENT...]
#   sandbox.sh --check      prints the first missing prerequisite and fails, or succeeds silently
set -eu
export PATH="$PATH:/usr/sbin:/sbin"

lacks() {
    echo "$1"
    exit 1
}

check() {
    # Root of a user namespace can neither set trusted.* xattrs nor open file handles.
    [ "$(id -u)" = 0 ] && grep -q '^ *0 *0 *4294967295$' /proc/self/uid_map || lacks root
    capabilities=0x$(sed -n 's/^CapEff:[[:space:]]*//p' /proc/self/status)
    required=$((1 << 2 | 1 << 12 | 1 << 21))
    [ $((capabilities & required)) = $required ] ||
        lacks "CAP_SYS_ADMIN, CAP_NET_ADMIN and CAP_DAC_READ_SEARCH (docker run --privileged)"
    [ -c /dev/fuse ] && (: <>/dev/fuse) 2>/dev/null || lacks /dev/fuse
    for tool in unshare:util-linux losetup:mount mkfs.ext4:e2fsprogs ip:iproute2; do
        command -v "${tool%:*}" >/dev/null || lacks "the package ${tool#*:}"
    done
    losetup --find >/dev/null 2>&1 || lacks "loop devices"
    error=$("$0" true 2>&1) || lacks "namespaces and loop mounts ($(echo "$error" | head -n 1))"
}

# Runs as PID 1 of the new namespaces.
init() {
    mkdir -p /run/netns /run/mount /run/mortar-test
    mount -t tmpfs tmpfs /run/netns
    # There, umount(8) keeps a table by mount point, and all sandboxes use the same mount points.
    mount -t tmpfs tmpfs /run/mount
    ip link set lo up

    # One disk per test: a test's syncfs and journal commits do not delay the others, and the file
    # system under the machine's TMPDIR does not matter. The image is sparse. The mount point is
    # private to this namespace, so all sandboxes can use the same one.
    image=$(mktemp)
    export TMPDIR=/run/mortar-test
    truncate -s 64G "$image" &&
        mkfs.ext4 -q -F -J size=64 -E nodiscard,lazy_journal_init "$image" &&
        mount -o loop,nobarrier,noinit_itable "$image" "$TMPDIR" || failed=1
    rm "$image"
    [ -z "${failed:-}" ]
    chmod 1777 "$TMPDIR"

    # The harness mounts over /etc/hosts, which a minimal root lacks.
    if [ ! -e /etc/hosts ]; then
        cp -a /etc "$TMPDIR/.etc"
        echo "127.0.0.1 localhost" >"$TMPDIR/.etc/hosts"
        mount --bind "$TMPDIR/.etc" /etc
    fi

    # No exec: this shell reaps the daemons that the test orphans.
    "$@"
    exit
}

network=--net
case $1 in
--check) check && exit ;;
--init) shift && init "$@" ;;
--host-network) shift && network= ;;
esac
# With autogroup scheduling, setsid gives each sandbox an equal share of the CPUs.
exec setpriv --pdeathsig KILL unshare --mount --pid $network --fork --kill-child --mount-proc \
    setsid "$0" --init "$@"
