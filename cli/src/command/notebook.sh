#!/bin/sh
# Runs in a job, for `gpun notebook`: starts JupyterLab unless it runs, and prints the path of its socket.
#
# Only the job's user can open that folder, so the server needs no token. Kernels speak over sockets there too: a port is open to
# every user of the node, and may be taken on the next one.
own=$XDG_RUNTIME_DIR/jupyter
runs() { [ -s "$own/pid" ] && kill -0 "$(cat "$own/pid")" 2> /dev/null; }

if ! runs; then
    PATH=$PATH:$HOME/.local/bin
    if ! command -v jupyter-lab > /dev/null; then
        echo "gpun notebook: job $SLURM_JOB_ID has no jupyter-lab in its PATH. Install it with: gpun ssh $SLURM_JOB_ID pip install --user jupyterlab" >&2
        echo "Or activate an environment that has it, and start a new session." >&2
        exit 1
    fi
    echo "gpun: JupyterLab starts in job $SLURM_JOB_ID" >&2
    mkdir -p "$own"
    rm -f "$own/socket"
    cd "${SLURM_SUBMIT_DIR:-.}" 2> /dev/null || true
    JUPYTER_RUNTIME_DIR=$own jupyter-lab --no-browser --allow-root --ServerApp.sock="$own/socket" \
        --IdentityProvider.token= --ServerApp.allow_remote_access=True --ServerApp.trust_xheaders=True \
        --KernelManager.transport=ipc < /dev/null > "$own/log" 2>&1 &
    echo $! > "$own/pid"
fi
until [ -S "$own/socket" ]; do
    if ! runs; then
        echo "gpun notebook: JupyterLab has ended. Its last lines:" >&2
        tail -n 15 "$own/log" >&2
        exit 1
    fi
    sleep 0.1
done
echo "$own/socket"
