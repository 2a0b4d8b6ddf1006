#!/bin/bash
# Builds Mortar with profile-guided optimization, and prints the directory of the programs:
#
#   BUILD=$(packaging/build-pgo.sh) && BUILD=$BUILD packaging/build-deb.sh
#
# It needs what tests/sandbox.sh needs, and llvm-profdata of rustc's LLVM version.
set -euo pipefail
cd "$(dirname "$0")/.."

fail() {
    echo "build-pgo.sh: $1" >&2
    exit 1
}

llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
profdata=$(command -v "$(rustc --print target-libdir)/../bin/llvm-profdata" || command -v "llvm-profdata-$llvm") ||
    fail "llvm-profdata is missing: run 'rustup component add llvm-tools' or 'apt install llvm-$llvm'"
lacking=$(tests/sandbox.sh --check) ||
    fail "the training run needs $lacking; 'cargo build --release' builds without one"

CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-target}/pgo")
export CARGO_TARGET_DIR
profiles=$CARGO_TARGET_DIR/profiles

# build OPTION [CARGO_ARGUMENT...]: .cargo/rustc-wrapper.sh passes OPTION to Mortar's own crates, so
# the dependencies are compiled only once. Cargo does not track it, and all those crates use mortar-common.
build() {
    cargo clean --quiet --release --package mortar-common
    MORTAR_CODEGEN_OPTION=$1 cargo build --release --locked "${@:2}"
}

rm -rf "$profiles"
build "profile-generate=$profiles" --bin mortar
tests/sandbox.sh packaging/pgo-workload.sh "$CARGO_TARGET_DIR/release/mortar" >&2
"$profdata" merge --output "$profiles/merged" "$profiles"/*.profraw
build "profile-use=$profiles/merged"
echo "$CARGO_TARGET_DIR/release"
