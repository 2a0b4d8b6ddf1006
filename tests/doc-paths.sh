#!/bin/bash
# Checks the Markdown files: every relative link, link anchor and backticked repository path must
# exist. Prints each one that does not, and fails if there is any.
set -euo pipefail
cd "$(dirname "$0")/.."

# The docs abbreviate paths relative to these directories.
bases=(. brickd brickd/src tests/tests/cluster packaging/monitoring)
# Names in examples and at run time that look like repository paths.
foreign='^target/'

status=0
report() {
    echo "$1: $2"
    status=1
}

# Prints each match of the pattern $2 outside the code blocks of the file $1, as LINE:MATCH.
matches() {
    awk '/^ *```/ { code = !code; print ""; next } { print code ? "" : $0 }' "$1" | grep -noE "$2" || :
}

anchors() {
    matches "$1" '^#+ .*' | sed -E 's/^[0-9]+:#+ //; s/[^[:alnum:] _-]//g; s/ /-/g' | tr '[:upper:]' '[:lower:]'
}

exists() {
    for base in "${bases[@]}"; do
        [[ -e $base/$1 || -e $base/$1.rs ]] && return
    done
    return 1
}

while read -r doc; do
    while IFS=: read -r line link; do
        link=${link:2:-1}
        [[ $link == *://* ]] && continue
        path=${link%%#*}
        target=$doc
        [[ -n $path ]] && target=$(dirname "$doc")/$path
        if [[ ! -e $target ]]; then
            report "$doc:$line" "broken link: $link"
        elif [[ $link == *#* ]] && ! grep -qxF -- "${link#*#}" <<<"$(anchors "$target")"; then
            report "$doc:$line" "no such heading: $link"
        fi
    done < <(matches "$doc" '\]\([^)]+\)')

    while IFS=: read -r line span; do
        # A path is a relative name with a slash or a source extension. It may be part of a command.
        read -ra words <<<"${span//\`/}"
        for word in "${words[@]}"; do
            [[ $word =~ ^(\.ci/|\.cargo/|[a-z])[[:alnum:]_./-]*$ && ! $word =~ $foreign ]] || continue
            [[ $word == */* || $word =~ \.(rs|proto|sh|md|toml|yml|json|js|py)$ ]] || continue
            exists "$word" || report "$doc:$line" "no such path: $word"
        done
    done < <(matches "$doc" '`[^`]+`')
done < <(find . -name target -prune -o -name '*.md' -printf '%P\n' | sort)
exit $status
