#!/bin/sh
# Runs the cluster tests that `cargo test --workspace` leaves out, and first installs the third-party programs
# that they use. Needs root and Debian or a derivative. The other arguments go to the test program:
#
#   tests/external.sh [--no-install | --install-only] [--changed] [--budget SECONDS] [FILTER]
set -eu
cd "$(dirname "$0")/.."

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

# Installs the programs that tests name in `requires`.
install() {
    packages= crates= needs_kernel= needs_tools=
    for program; do
        case $program in
        chromium | curl | dbench | docker-compose | fio | git | lintian | openssl | python3 | rsync | smbclient | \
            sqlite3 | strace | stress-ng) packages="$packages $program" ;;
        arping) packages="$packages iputils-arping" ;;
        automount) packages="$packages autofs" ;;
        btrfs | mkfs.btrfs) packages="$packages btrfs-progs" ;;
        busybox | /bin/busybox) packages="$packages busybox-static" ;;
        debootstrap) packages="$packages debootstrap debian-archive-keyring" ;;
        dockerd) packages="$packages docker.io iptables procps" ;;
        dpkg-deb) packages="$packages dpkg" ;;
        exportfs) packages="$packages nfs-kernel-server procps" ;;
        fusermount3) packages="$packages fuse3" ;;
        mkfs.xfs) packages="$packages xfsprogs" ;;
        nsenter) packages="$packages util-linux" ;;
        pg_ctlcluster) packages="$packages postgresql procps" ;;
        qemu-system-x86_64) packages="$packages qemu-system-x86" ;;
        setfacl) packages="$packages acl" ;;
        setfattr) packages="$packages attr" ;;
        smbd) packages="$packages samba samba-vfs-modules" ;;
        smbtorture) packages="$packages samba-testsuite" ;;
        */libfaketime*) packages="$packages libfaketime" ;;
        /lib/systemd/systemd) packages="$packages systemd" ;;
        "$KERNEL"/*) packages="$packages debian-archive-keyring" needs_kernel=yes ;;
        "$TOOLS"/*) packages="$packages python3-venv" needs_tools=yes ;;
        fsx) crates="$crates fsx@0.3.2" ;;
        pjdfstest) crates="$crates pjdfstest@0.2.2" ;;
        *) echo "error: a test requires $program; add its package to $0" >&2 && exit 1 ;;
        esac
    done

    export DEBIAN_FRONTEND=noninteractive
    jobs=
    if [ "$crates" ]; then
        # Both suites spend their time in system calls, so the quicker debug build is enough.
        cargo install --quiet --locked --debug $crates &
        jobs=$!
    fi
    if [ "$packages" ]; then
        apt-get update -qq
        apt-get install -y -qq --no-install-recommends $packages >/dev/null
    fi
    if [ "$needs_kernel" ]; then
        unpack_kernel &
        jobs="$jobs $!"
    fi
    [ -z "$needs_tools" ] || install_gluster_tools
    for job in $jobs; do
        wait "$job"
    done
}

if ! lacking=$(tests/sandbox.sh --check); then
    echo "error: these tests need $lacking; run: sudo env \"PATH=\$PATH\" \"HOME=\$HOME\" $0" >&2
    exit 1
fi

mode=
case ${1:-} in
--no-install | --install-only) mode=$1 && shift ;;
esac
set -- test --workspace --test cluster -- --ignored "$@"
if [ "$mode" != --no-install ]; then
    programs=$(cargo "$@" --list-programs)
    echo "third-party programs:" ${programs:-none}
    install $programs
fi
[ "$mode" = --install-only ] || exec cargo "$@"
