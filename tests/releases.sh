#!/bin/sh
# Runs earlier releases. Needs root.
#
#   tests/releases.sh upgrade             upgrades a pool of the last release, one host at a time
#   tests/releases.sh store VERSION       archives a volume of a new release in tests/stored
#   tests/releases.sh interrupt VERSION   archives a pool with unfinished work there
#
# RELEASED_PROGRAM is the path of the release's `mortar`. Without it, the release is built from its
# commit, which needs the repository's history.
set -eu
released=${RELEASED_PROGRAM:+$(realpath "$RELEASED_PROGRAM")}
cd "$(dirname "$0")/.."

RELEASES="0.1.0=27fc851 0.2.0=67a7b80 0.3.0=e6fcbff0 0.4.0=884d93af 0.5.0=84bf4a19"

action=${1:-} version=${2:-}
case "$action $version" in
"upgrade ") last=${RELEASES##* } && version=${last%=*} ;;
"store "?* | "interrupt "?*) ;;
*) echo "usage: $0 upgrade | store VERSION | interrupt VERSION" >&2 && exit 2 ;;
esac
commit=
for release in $RELEASES; do
    [ "${release%=*}" != "$version" ] || commit=${release#*=}
done
if [ -z "$commit" ]; then
    echo "error: $version is not a release; add it to RELEASES in $0" >&2 && exit 2
fi

programs=$PWD/target/releases/$version
if [ -n "$released" ]; then
    # `mortar` contains the other two programs.
    programs=$programs-released
    mkdir -p "$programs"
    ln -sf "$released" "$programs/mortar"
    ln -sf "$released" "$programs/mount.mortar"
    printf '#!/bin/sh\nexec "${0%%/*}/mortar" daemon "$@"\n' >"$programs/brickd"
    printf '#!/bin/sh\nexec "${0%%/*}/mount.mortar" "$@"\n' >"$programs/mount-mortar"
    chmod +x "$programs/brickd" "$programs/mount-mortar"
elif [ ! -x "$programs/mount-mortar" ]; then
    # Inside this repository, cargo would also read its configuration.
    source=$(mktemp -d)
    trap 'rm -rf "$source"' EXIT
    git archive "$commit" | tar -x -C "$source"
    (cd "$source" && cargo build --profile test --locked --bins --target-dir target)
    mkdir -p "$programs"
    (cd "$source/target/debug" && cp brickd mortar mount-mortar "$programs")
fi
cargo run --quiet --profile test -p tests --bin releases -- "$action" "$version" "$programs"
