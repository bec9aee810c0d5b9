# shellcheck shell=sh
# The commands that select software in a sealed job. sbatch appends the functions gpun_locate, gpun_declare, gpun_module,
# gpun_poetry_environment, gpun_conda_base and gpun_program, which know what it has sent.

gpun_fail() {
    echo "gpunion: $1" >&2
    return 1
}

# Removes the entry $2 from the search path that $1 names.
gpun_remove() {
    eval "gpun_list=:\${$1:-}:"
    while :; do
        case $gpun_list in
            *":$2:"*) gpun_list=${gpun_list%%":$2:"*}:${gpun_list#*":$2:"} ;;
            *) break ;;
        esac
    done
    gpun_list=${gpun_list#:}
    export "$1=${gpun_list%:}"
}

gpun_prepend() {
    gpun_remove "$1" "$2"
    gpun_list=${gpun_list%:}
    export "$1=$2${gpun_list:+:$gpun_list}"
}

# Sources the conda environment's scripts of the kind $1. Many fail under `set -u` or `set -e`.
gpun_source_scripts() {
    gpun_flags=$-
    set +euf
    for gpun_script in "$CONDA_PREFIX/etc/conda/$1.d"/*.sh; do
        # shellcheck source=/dev/null
        if [ -f "$gpun_script" ]; then . "$gpun_script"; fi
    done
    for gpun_flag in e u f; do
        case $gpun_flags in *$gpun_flag*) set -$gpun_flag ;; esac
    done
}

gpun_deactivate() {
    if [ -n "${GPUN_ACTIVATED:-}" ] && [ -n "${CONDA_PREFIX:-}" ]; then
        gpun_source_scripts deactivate
        gpun_declare "$CONDA_PREFIX" unset
        gpun_remove PATH "$CONDA_PREFIX/bin"
    fi
    unset CONDA_PREFIX CONDA_DEFAULT_ENV
}

gpun_activate() {
    gpun_name=base
    for gpun_word in "$@"; do
        case $gpun_word in -*) ;; *) gpun_name=$gpun_word ;; esac
    done
    gpun_prefix=
    case $gpun_name in
        */*) if [ -d "$gpun_name/conda-meta" ]; then gpun_prefix=$(cd "$gpun_name" && pwd -P); fi ;;
        *) gpun_prefix=$(gpun_locate "$gpun_name") ;;
    esac
    if [ -z "$gpun_prefix" ] && [ "$gpun_name" != base ]; then
        gpun_fail "the conda environment $gpun_name was not sent: submit with --env=$gpun_name"
        return
    fi
    export GPUN_OUTER_ENVIRONMENTS="${CONDA_PREFIX:-}:${GPUN_OUTER_ENVIRONMENTS:-}"
    # A script may pass through base without using it, and then that is not sent.
    [ -n "$gpun_prefix" ] || return 0
    gpun_enter "$gpun_prefix"
    export CONDA_DEFAULT_ENV="$gpun_name"
}

gpun_enter() {
    gpun_prefix=$1
    if [ "$gpun_prefix" != "${CONDA_PREFIX:-}" ] || [ -z "${GPUN_ACTIVATED:-}" ]; then
        gpun_deactivate
        export CONDA_PREFIX="$gpun_prefix" GPUN_ACTIVATED=1
        gpun_prepend PATH "$CONDA_PREFIX/bin"
        gpun_declare "$CONDA_PREFIX" export
        gpun_source_scripts activate
    fi
    gpun_prepend PATH "$CONDA_PREFIX/bin"
}

# Returns to the environment that was active before the present one.
gpun_return() {
    gpun_outer=${GPUN_OUTER_ENVIRONMENTS:-:}
    export GPUN_OUTER_ENVIRONMENTS="${gpun_outer#*:}"
    gpun_deactivate
    if [ -d "${gpun_outer%%:*}/conda-meta" ]; then
        gpun_enter "${gpun_outer%%:*}"
        export CONDA_DEFAULT_ENV="${CONDA_PREFIX##*/}"
    fi
}

gpun_conda_run() (
    while [ $# -gt 0 ]; do
        case $1 in
            -n | --name | -p | --prefix) gpun_activate "$2" || exit; shift ;;
            --name=* | --prefix=*) gpun_activate "${1#*=}" || exit ;;
            --cwd) cd "$2" || exit; shift ;;
            -r | --root-prefix) shift ;;
            -*) ;;
            *) break ;;
        esac
        shift
    done
    exec "$@"
)

gpun_conda() {
    case "$*" in
        activate*) shift; gpun_activate "$@" ;;
        deactivate*) gpun_return ;;
        run\ *) shift; gpun_conda_run "$@" ;;
        shell*) echo ". /etc/profile.d/gpun-setup.sh" ;;
        "info --base") gpun_conda_base ;;
        init* | config* | '') ;;
        *)
            if [ -n "$(gpun_locate base)" ]; then
                "$(gpun_locate base)/bin/conda" "$@"
            else
                gpun_fail "conda $1 needs conda itself, which was not sent"
            fi
            ;;
    esac
}

gpun_poetry() {
    while [ $# -gt 0 ]; do
        case $1 in
            -C | --directory) cd "$2" || return; shift ;;
            -P | --project) shift ;;
            -*) ;;
            *) break ;;
        esac
        shift
    done
    gpun_prefix=$(gpun_poetry_environment)
    case "$*" in
        run\ *)
            shift
            [ "$1" != -- ] || shift
            export VIRTUAL_ENV="$gpun_prefix" POETRY_ACTIVE=1
            gpun_prepend PATH "$gpun_prefix/bin"
            exec "$@"
            ;;
        "env info -p" | "env info --path") echo "$gpun_prefix" ;;
        "env activate") echo ". '$gpun_prefix/bin/activate'" ;;
        install* | sync* | config* | env\ use*) ;;
        '' | "env info" | "env list") echo "Poetry is not in this job, whose environment is $gpun_prefix" ;;
        *) gpun_fail "poetry $1 does not work in a sealed job: run it before you submit" ;;
    esac
}

# The environments are complete and read-only, so the managers must not try to update them.
gpun_uv() {
    [ "${1:-}" = sync ] || UV_NO_SYNC=1 exec "$(gpun_program uv)" "$@"
}

gpun_pixi() {
    [ "${1:-}" = install ] || PIXI_FROZEN=true PIXI_NO_INSTALL=true exec "$(gpun_program pixi)" "$@"
}

# An environment's own git would come before the one that answers `git rev-parse`.
if [ -x /usr/local/bin/git ]; then
    git() { /usr/local/bin/git "$@"; }
fi

gpun_unknown_module() {
    case " $* " in
        *" list "* | *" avail "* | *" av "* | " ml ") echo "Currently Loaded Modules: ${LOADEDMODULES:-}" >&2 ;;
        *" purge "* | *" use "* | *" unload "*) ;;
        *) gpun_fail "module $*: this module was not sent, because sbatch could not load it or did not see its name" ;;
    esac
}
