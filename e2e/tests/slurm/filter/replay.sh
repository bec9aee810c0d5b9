#!/bin/bash
# Prints a transcript of the commands on standard input, which are the lines that begin with "$ ".

# Prints these fields of the last job that `batch` has submitted.
show() {
    for key in "$@"; do
        scontrol show job "$job" | grep -oE "(^| )$key=[^ ]*" | tr -d ' '
    done | xargs
}

# Submits a held job, whose script is `$script` or `true`.
batch() {
    job=$(sbatch --parsable --hold --output=/dev/null "$@" <<<"#!/bin/sh"$'\n'"${script:-true}")
}

# Updates the last job. Its id is left out of the messages.
update() {
    scontrol update "job=$job" "$@" 2>&1 | sed "s/ for job $job\$//"
}

while IFS= read -r line; do
    [[ $line == '$ '* ]] || continue
    echo "$line"
    eval "${line#\$ }" 2>&1 </dev/null || echo "exit $?"
done
