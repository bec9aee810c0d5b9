#!/bin/sh
# Lists and removes the job's named containers as enroot does under Pyxis. All else is left to the machine's enroot.
PATH=$(printf '%s\n' "$PATH" | tr : '\n' | grep -vxF "${0%/*}" | paste -sd: -)
real=$(command -v enroot)

fail() {
    echo "enroot: $*" >&2
    exit 1
}

# Prints each container's name and first process. Only such a process has its parent outside of the job.
containers() {
    grep -ls '^PPid:.0$' /proc/[0-9]*/status | cut -d/ -f3 | while read -r pid; do
        sed -n "s|.*/name_\([^/]*\).*|pyxis_\1 $pid|p" "/proc/$pid/cgroup" 2> /dev/null
    done | sort -u -k1,1
}

pid_of() {
    containers | while read -r listed pid; do
        [ "$listed" != "$1" ] || echo "$pid"
    done
}

remove() {
    pid=$(pid_of "$1")
    if [ -n "$pid" ]; then
        kill -KILL "$pid" || exit
        while kill -0 "$pid" 2> /dev/null; do sleep 0.05; done
    elif [ -n "$real" ]; then
        "$real" remove -f "$1" || exit
    else
        fail "the job has no container named $1 on this node; see 'enroot list'"
    fi
}

case $* in
list)
    containers | cut -d' ' -f1
    [ -z "$real" ] || "$real" list
    ;;
'list -f' | 'list --fancy')
    if [ -n "$real" ]; then "$real" "$@"; else echo 'NAME PID'; fi
    containers
    ;;
'remove -f '[!-]* | 'remove --force '[!-]*)
    shift 2
    for name; do remove "$name"; done
    ;;
*)
    [ -n "$real" ] || fail "cannot run '$*': enroot is not installed, and gpunion has only 'list [-f]' and 'remove -f NAME'"
    exec "$real" "$@"
    ;;
esac
