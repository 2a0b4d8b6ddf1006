#!/bin/sh
# Runs the cluster tests that `cargo test --workspace` leaves out, and first installs the third-party programs
# that some of them use. Needs root and Debian or a derivative. Arguments go to the test program:
#
#   tests/external.sh [--no-install] [FILTER]
set -eu
cd "$(dirname "$0")/.."

PACKAGES="acl attr autofs btrfs-progs busybox-static chromium curl dbench debian-archive-keyring debootstrap
    docker-compose docker.io fio fuse3 git iptables iputils-arping libfaketime lintian nfs-kernel-server openssl postgresql
    procps python3 python3-venv qemu-system-x86 rsync samba samba-testsuite samba-vfs-modules smbclient sqlite3
    strace stress-ng systemd xfsprogs"
CRATES="pjdfstest@0.2.2 fsx@0.3.2"
# A Python environment with the tools that drive GlusterFS's CLI.
TOOLS=/opt/mortar-test-tools
# Debian 12's Linux 6.1, which a test boots in QEMU.
KERNEL=/opt/mortar-test-kernel

# Unpacks the package without installing it. It has package lists of its own, so that every release of
# Debian gets the same kernel.
unpack_kernel() (
    [ ! -e "$KERNEL/vmlinuz" ] || exit 0
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    cd "$work"
    mkdir -p lists/partial
    keyring=/usr/share/keyrings/debian-archive-keyring.gpg
    echo "deb [signed-by=$keyring] http://deb.debian.org/debian bookworm main" >sources.list
    set -- -qq -o Dir::Etc::SourceList="$work/sources.list" -o Dir::Etc::SourceParts=/dev/null \
        -o Dir::State::Lists="$work/lists" -o Dir::State::Status=/dev/null -o Dir::Cache="$work" \
        -o Acquire::Languages=none -o APT::Sandbox::User=root
    apt-get "$@" update
    apt-get "$@" download $(apt-cache "$@" depends linux-image-cloud-amd64 | sed -n 's/^ *Depends: //p')
    dpkg-deb --extract linux-image-*.deb "$KERNEL"
    ln -s "$KERNEL"/boot/vmlinuz-* "$KERNEL/vmlinuz"
)

install_gluster_tools() {
    /usr/bin/python3 -m venv "$TOOLS"
    "$TOOLS/bin/pip" install --quiet ansible-core==2.14.18 glustercli==0.8.6
    # Installing all of Ansible's collections would take minutes.
    "$TOOLS/bin/pip" download --quiet --no-deps --dest "$TOOLS" ansible==7.7.0
    "$TOOLS/bin/python" - "$TOOLS" <<'EOF'
import sys, zipfile
with zipfile.ZipFile(f"{sys.argv[1]}/ansible-7.7.0-py3-none-any.whl") as wheel:
    names = [it for it in wheel.namelist() if it.startswith("ansible_collections/gluster/")]
    wheel.extractall(sys.argv[1], names)
EOF
}

if ! lacking=$(tests/sandbox.sh --check); then
    echo "error: these tests need $lacking; run: sudo env \"PATH=\$PATH\" \"HOME=\$HOME\" $0" >&2
    exit 1
fi

if [ "${1:-}" = --no-install ]; then
    shift
else
    export DEBIAN_FRONTEND=noninteractive
    # Both suites spend their time in system calls, so the quicker debug build is enough.
    cargo install --quiet --locked --debug $CRATES &
    crates=$!
    apt-get update -qq
    apt-get install -y -qq --no-install-recommends $PACKAGES >/dev/null
    unpack_kernel &
    kernel=$!
    install_gluster_tools
    wait "$kernel"
    wait "$crates"
fi
exec cargo test --workspace --no-fail-fast --test cluster -- --ignored "$@"
