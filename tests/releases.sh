#!/bin/sh
# Builds earlier releases from their commits, and runs them. Needs root and the repository's history.
#
#   tests/releases.sh upgrade [VERSION]   upgrades a pool of each release, one host at a time
#   tests/releases.sh store VERSION       archives a volume of a new release in tests/stored
set -eu
cd "$(dirname "$0")/.."

RELEASES="0.1.0=27fc851 0.2.0=67a7b80 0.3.0=e6fcbff0 0.4.0=884d93af"

action=${1:-} wanted=${2:-}
case "$action $wanted" in
"upgrade "* | "store "?*) ;;
*) echo "usage: $0 upgrade [VERSION] | store VERSION" >&2 && exit 2 ;;
esac
case " $RELEASES" in
*" ${wanted:-0.1.0}="*) ;;
*) echo "error: $wanted is not a release; add it to RELEASES in $0" >&2 && exit 2 ;;
esac

for release in $RELEASES; do
    version=${release%=*}
    [ "${wanted:-$version}" = "$version" ] || continue
    programs=$PWD/target/releases/$version
    if [ ! -x "$programs/mount-mortar" ]; then
        # Inside this repository, cargo would also read its configuration.
        source=$(mktemp -d)
        trap 'rm -rf "$source"' EXIT
        git archive "${release#*=}" | tar -x -C "$source"
        (cd "$source" && cargo build --locked --bins --target-dir target)
        mkdir -p "$programs"
        (cd "$source/target/debug" && cp brickd mortar mount-mortar "$programs")
        rm -rf "$source"
    fi
    cargo run --quiet -p tests --bin releases -- "$action" "$version" "$programs"
done
