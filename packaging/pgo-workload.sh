#!/bin/bash
# The training run of build-pgo.sh. Code that it does not reach is optimized for size.
#
#   tests/sandbox.sh packaging/pgo-workload.sh MORTAR
set -euo pipefail
program=$1 pool=$TMPDIR/pool

mortar() {
    "$program" --mode=script --socket "$pool/peer1/admin.sock" "$@"
}

wait_until_healthy() {
    local -i deadline=$((SECONDS + 60))
    until mortar volume status v01 --check >/dev/null; do
        ((SECONDS < deadline)) || mortar volume status v01 --check
        sleep 0.2
    done
}

tar cf "$TMPDIR/tree.tar" -C "$(dirname "$0")/.." brickd common fuse-client proto tests

for sets in 1 2; do
    # The demo includes a failover and a heal. Its last two lines stop the pool.
    "$program" demo --keep --sets $sets --dir "$pool" >"$TMPDIR/demo"
    ((sets == 1)) || MORTAR_KEY_DIR=$pool/peer1/tls mortar pool secure
    for write_behind in off on; do
        mortar volume set v01 performance.write-behind $write_behind
        tree=$pool/mnt/$write_behind
        mkdir "$tree"
        tar xf "$TMPDIR/tree.tar" -C "$tree"
        for _ in 1 2 3; do
            tar df "$TMPDIR/tree.tar" -C "$tree"
            ls -lR "$tree" >/dev/null
        done
        dd if=/dev/zero of="$tree/large" bs=4k count=5000 conv=fsync status=none
        dd if="$tree/large" of=/dev/null bs=4k iflag=direct status=none
        mortar volume check v01 >/dev/null
        rm -r "$tree"
        # Without a second directory, it would measure the brick's disk too.
        mortar bench "$pool/mnt" "$pool/mnt" --each $((400 / sets))ms >/dev/null 2>&1
    done
    mortar volume set v01 performance.write-behind off
    mortar volume quota v01 enable
    mortar volume quota v01 limit-usage / 1TB
    mortar bench "$pool/mnt" "$pool/mnt" --each $((400 / sets))ms >/dev/null 2>&1
    brick=$(sed -n 's/.* brick start //p' "$TMPDIR/demo")
    mortar brick stop "$brick"
    head -c 16M /dev/zero | split --bytes 4k --suffix-length 3 - "$pool/mnt/missed-"
    mortar brick start "$brick"
    wait_until_healthy
    # A process writes its profile when it exits.
    tail -n 2 "$TMPDIR/demo" | sh -e
done
