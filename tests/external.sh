#!/bin/sh
# Installs the third-party programs that some tests use, and runs those tests. Needs root and
# Debian or a derivative. Arguments go to the test program:
#
#   tests/external.sh [--no-install] [FILTER]
set -eu
cd "$(dirname "$0")/.."

PACKAGES="acl attr btrfs-progs busybox-static chromium dbench debootstrap docker-compose docker.io
    fio git iptables libfaketime postgresql procps python3 rsync samba samba-testsuite smbclient
    sqlite3 stress-ng xfsprogs"
CRATES="pjdfstest@0.2.2 fsx@0.3.2"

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
    wait "$crates"
fi
exec cargo test --workspace --no-fail-fast --test cluster -- --ignored "$@"
