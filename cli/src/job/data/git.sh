#!/bin/sh
# Answers `git rev-parse` in a sealed job, which has no repository, and leaves all else to the image's git.
# sbatch appends gpun_recall, which sets $commit, $short and $branch for a repository's top folder, and calls gpun_git.

# Sets $top, unless the job has made a repository of its own here.
gpun_find_repository() {
    top=$(pwd -P)
    until gpun_recall "$top"; do
        [ ! -e "$top/.git" ] && [ -n "$top" ] || return
        top=${top%/*}
    done
    [ ! -e "$top/.git" ]
}

gpun_rev_parse() (
    if [ "$1" = -C ]; then
        cd "$2" 2> /dev/null || exit
        shift 2
    fi
    gpun_find_repository || exit
    if [ "$*" = "branch --show-current" ]; then
        # shellcheck disable=SC2154
        [ "$branch" = HEAD ] || printf '%s\n' "$branch"
        exit
    fi
    [ "$1" = rev-parse ] || exit
    shift
    # shellcheck disable=SC2154
    head=$commit
    for word in "$@"; do
        # shellcheck disable=SC2154
        case $word in
            --short) head=$short ;;
            --short=*) head=$(printf "%.${word#*=}s" "$commit") ;;
            --abbrev-ref) head=$branch ;;
        esac
    done
    for word in "$@"; do
        case $word in
            --short | --short=* | --abbrev-ref | --verify | --quiet | -q) ;;
            --show-toplevel) printf '%s\n' "$top" ;;
            HEAD | @) [ -n "$head" ] && printf '%s\n' "$head" || exit ;;
            *) exit 1 ;;
        esac
    done
)

gpun_git() {
    if answer=$(gpun_rev_parse "$@"); then
        [ -z "$answer" ] || printf '%s\n' "$answer"
        exit
    fi
    IFS=:
    for folder in $PATH; do
        # shellcheck disable=SC3013
        if [ -x "$folder/git" ] && [ ! "$folder/git" -ef "$0" ]; then exec "$folder/git" "$@"; fi
    done
    # GitPython asks for the version when it is imported, and fails with an error that its users do not expect.
    case $1 in version | --version) echo "git version 2.0.0 (only rev-parse)" && exit ;; esac
    echo "gpunion: the job's image has no git, so only \`git rev-parse\` works" >&2
    exit 127
}
