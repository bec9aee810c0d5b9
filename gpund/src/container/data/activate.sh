#!/bin/sh
# Sources the activation scripts of the job's conda environment, and prints their changes to the variables in the form
# of a task prolog. A task that has inherited those changes needs none.
if [ -z "$CONDA_PREFIX" ] || [ -n "$GPUN_ACTIVATED" ]; then
    exit 0
fi
# Many packages write their scripts for bash.
if [ -z "$BASH_VERSION" ] && command -v bash > /dev/null; then
    exec bash "$0"
fi
echo "export GPUN_ACTIVATED=1"

gpun_newline='
'
gpun_before=$gpun_newline$(env)$gpun_newline
for gpun_script in "$CONDA_PREFIX"/etc/conda/activate.d/*.sh; do
    if [ -f "$gpun_script" ]; then
        # shellcheck source=/dev/null
        . "$gpun_script" > /dev/null
    fi
done
set +eu
gpun_after=$gpun_newline$(env)$gpun_newline

printf '%s' "$gpun_before" | while IFS='=' read -r gpun_name _; do
    case $gpun_after in
        *"$gpun_newline$gpun_name="*) ;;
        *) case $gpun_name in '' | *[!A-Za-z0-9_]*) ;; *) echo "unset $gpun_name" ;; esac ;;
    esac
done
printf '%s' "$gpun_after" | while IFS= read -r gpun_line; do
    case $gpun_before in
        *"$gpun_newline$gpun_line$gpun_newline"*) ;;
        *) case ${gpun_line%%=*} in '' | _ | *[!A-Za-z0-9_]*) ;; *) printf 'export %s\n' "$gpun_line" ;; esac ;;
    esac
done
exit 0
