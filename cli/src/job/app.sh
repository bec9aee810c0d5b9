#!/bin/sh
# Runs in a job: starts the app that the first argument names, jupyter or vscode, unless it runs, and prints the path of its socket.
# The second argument says whether the job's home is private or shared. The exit status 3 means that the job does not have the app.
#
# Only the job's user can open that folder, so the server needs no token. Kernels speak over sockets there too: a port is open to
# every user of the node, and may be taken on the next one.
own=$XDG_RUNTIME_DIR/$1
runs() { [ -s "$own/pid" ] && kill -0 "$(cat "$own/pid")" 2> /dev/null; }
has() { command -v "$1" > /dev/null; }

# The image of openvscode-server names its folder in this variable, and does not have it in PATH.
PATH=$PATH:$HOME/.local/bin${OPENVSCODE_SERVER_ROOT:+:$OPENVSCODE_SERVER_ROOT/bin}
cd "${SLURM_SUBMIT_DIR:-.}" 2> /dev/null || true
# The app's terminals start this shell. A move ends dash, because it keeps /dev/tty open.
if [ "${SHELL##*/}" = sh ] && has bash; then
    SHELL=$(command -v bash)
    export SHELL
fi

if [ "$1" = jupyter ]; then
    home=$2
    title=JupyterLab
    export JUPYTER_RUNTIME_DIR="$own"
    set -- jupyter-lab --no-browser --allow-root --ServerApp.sock="$own/socket" --IdentityProvider.token= \
        --ServerApp.allow_remote_access=True --ServerApp.trust_xheaders=True --KernelManager.transport=ipc
    if [ "$home" = private ]; then
        # A private home is copied in a move, and SQLite refuses to write to a copy of a file that it has open.
        set -- "$@" --NotebookNotary.db_file=:memory:
        profile=${IPYTHONDIR:-$HOME/.ipython}/profile_default
        if [ ! -e "$profile/ipython_kernel_config.py" ] && mkdir -p "$profile" 2> /dev/null; then
            echo 'c.HistoryManager.hist_file = ":memory:"' > "$profile/ipython_kernel_config.py"
        fi
    fi
elif has code-server; then
    title="VS Code"
    set -- code-server --socket="$own/socket" --auth=none --disable-telemetry --disable-update-check "$PWD"
else
    title="VS Code"
    set -- openvscode-server --socket-path="$own/socket" --without-connection-token --telemetry-level=off --default-folder="$PWD"
fi

if ! runs; then
    has "$1" || exit 3
    echo "gpun: $title starts in job $SLURM_JOB_ID" >&2
    mkdir -p "$own"
    rm -f "$own/socket"
    "$@" < /dev/null > "$own/log" 2>&1 &
    echo $! > "$own/pid"
fi
until [ -S "$own/socket" ]; do
    if ! runs; then
        echo "gpun: $title has ended. Its last lines:" >&2
        tail -n 15 "$own/log" >&2
        exit 1
    fi
    sleep 0.1
done
echo "$own/socket"
