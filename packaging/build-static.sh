#!/bin/sh
# Builds mount.mortar and mortar as static binaries, which need no C library at run time: for
# Alpine, old Debian releases and scratch images.
#
#   packaging/build-static.sh [DIRECTORY]
#
# PROFILE=test uses the build of the tests.
set -eu

here=$(cd "$(dirname "$0")" && pwd)
to=$(cd "${1:-.}" && pwd)
cd "$here/.."
messages=$(cargo build --profile "${PROFILE:-release}" --workspace --bins --message-format json)

# Rust's standard library supports static and dynamic linking, so no dependency is rebuilt.
link() { # PROGRAM SOURCE LIBRARY
    library=$(printf '%s\n' "$messages" | grep -o "[^\"]*/lib$3-[0-9a-f]*\.rlib" | tail -1)
    rustc --edition 2024 --crate-name "$3_static" "$2" --extern "$3=$library" \
        -L "dependency=${library%/*}" -C opt-level=3 -C target-feature=+crt-static -C strip=symbols \
        -o "$to/$1"
    echo "$to/$1"
}
link mount.mortar fuse-client/src/bin/mount-mortar.rs fuse_client
link mortar brickd/cli/src/main.rs mortar
