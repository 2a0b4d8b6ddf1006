#!/bin/bash
# Prints docs/reference/commands.md from the --help of the programs in a directory:
#
#   tests/command-reference.sh target/release >docs/reference/commands.md
set -euo pipefail
programs=${1:?name the directory with mortar, brickd and mount-mortar}

# The help shows the values of environment variables, so none may be set.
help() {
    env -i "$programs/$1" "${@:2}" --help | sed "/^Global options, such as/d; s/ *$//"
}

# Prints the section of one command, followed by those of its subcommands.
section() {
    local text subcommand
    text=$(help "$@")
    printf '\n%s %s\n\n```text\n%s\n```\n' "$( (($# > 2)) && echo '###' || echo '##')" "${*/mount-mortar/mount.mortar}" "$text"
    for subcommand in $(sed -n '/^Commands:$/,/^$/s/^  \([a-z][a-z-]*\).*/\1/p' <<<"$text"); do
        [[ $subcommand == help ]] || section "$@" "$subcommand"
    done
}

cat <<'END'
# Commands

This page is generated from `--help`. `mortar help volume create` and `man mortar-volume-create` show the same text.

A command that cannot be undone, or that can cut off a client, names those affected. On a terminal it asks first.
Without a terminal, most such commands print a warning and proceed. These are refused instead:

- without `--mode=script` or their `force`: `volume stop`, `volume delete`, `quota disable`, and `volume create` in a pool of two peers;
- without `--mode=script`: `remove-brick … force`, `snapshot delete`, `snapshot restore`, `snapshot abort … force`, and the
  geo-replication commands that ask, such as `promote force` and `demote`.
END
section mortar
section brickd
section mount-mortar
