#!/bin/sh
# Cargo starts every program through this script (.cargo/config.toml). Where the machine allows it,
# libtest programs run in a sandbox and include the tests marked #[needs_root].
set -eu
sandbox=${0%/*}/sandbox.sh

# Some tests run cargo. The build script of ring tracks these variables, so that cargo would
# recompile the workspace and replace the programs under test.
unset OUT_DIR $(env | grep -Eo '^CARGO_(MANIFEST|PKG)_[A-Z_]+')

case $1 in
*/deps/cluster-*) exec "$@" ;; # It creates one sandbox per test.
*/deps/*) ;;
*) exec "$@" ;; # cargo run
esac

# Most of these tests wait for timers and disks.
export RUST_TEST_THREADS="${RUST_TEST_THREADS:-$((3 * $(nproc)))}"

include=--include-ignored
for argument; do
    case $argument in
    --bench | --list) exec "$@" ;;
    --ignored | --include-ignored) include= ;;
    esac
done

if lacking=$("$sandbox" --check); then
    exec "$sandbox" "$@" $include
elif [ "${CI:-}" = true ]; then
    echo "error: CI=true requires every test to run, but the tests need $lacking" >&2
    exit 1
fi
exec "$@"
