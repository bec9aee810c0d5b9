#!/bin/sh
# A training that speaks the node's protocol without the package: `sh fit.sh NAME [RANKS]`.
#
# Its state is the number of its step. Rank 0 appends `begins at N`, `step N` and `waits at N` to NAME.log. A test
# controls it by creating files:
#
#   NAME.stop    the fit ends
#   NAME.fail    saves fail
#   NAME.hang    the step lasts until the file is removed
#   NAME.large   a save has 100 MiB
#   NAME.spool   a save has a shard of each rank, which goes through the spool; it must exist from the start
set -eu

name=$1
ranks=${2:-1}
rank=${SLURM_PROCID:-0}
saves=$GPUN_TRAINING_STATE/$name
report=$GPUN_TRAINING_DOOR/reports/$name-$rank
spool=$GPUN_TRAINING_DOOR/spool
shards=$name-$rank
spooled=false

log() {
    if [ "$rank" = 0 ]; then echo "$*" >> "$name.log"; fi
}

write_report() {
    fields="\"rank\":$rank,\"ranks\":$ranks,\"resumed_step\":$resumed_step,\"spooled\":$spooled"
    case $state in
        saved) fields="$fields,\"request\":$answered" ;;
        failed) fields="$fields,\"request\":$answered,\"reason\":\"the disk is full\"" ;;
    esac
    if [ -n "$saved_step" ]; then fields="$fields,\"saved_step\":$saved_step"; fi
    if [ -n "${SAVE_BYTES:-}" ]; then fields="$fields,\"bytes\":$SAVE_BYTES"; fi
    echo "{\"protocol\":1,\"pid\":$$,\"fit\":\"$name\",\"state\":\"$state\",$fields}" > "$report.tmp"
    mv "$report.tmp" "$report.json"
}

read_request() {
    line=$(cat "$GPUN_TRAINING_DOOR/request" 2> /dev/null) || line="0 none"
    number=${line% *}
    kind=${line#* }
}

# Sets `votes` to the words of all ranks. Files in the shared folder stand in for a collective operation.
agree() {
    votes=$*
    if [ "$ranks" = 1 ]; then return; fi
    round=$((round + 1))
    ballot=$name.votes/${SLURM_RESTART_COUNT:-0}.$round
    echo "$*" > "$ballot.$rank.tmp"
    mv "$ballot.$rank.tmp" "$ballot.$rank"
    for other in $(seq 0 $((ranks - 1))); do
        until [ -e "$ballot.$other" ]; do sleep 0.1; done
        votes="$votes $(cat "$ballot.$other")"
    done
}

has_vote() {
    case " $votes " in
        *" $1 "*) return 0 ;;
        *) return 1 ;;
    esac
}

commit() {
    (umask 077 && mkdir -p "$saves")
    head -c "${RANDOM_BYTES:-0}" /dev/urandom > "$saves/$step.part"
    if [ -e "$name.large" ]; then dd if=/dev/null of="$saves/$step.part" bs=1048576 seek=100 2> /dev/null; fi
    mv "$saves/$step.part" "$saves/$step"
    if $spooled; then return; fi
    for file in "$saves"/*; do
        if [ "$file" != "$saves/$step" ]; then rm "$file"; fi
    done
}

spool_shard() {
    until read -r room < "$spool-room" && [ "$room" -gt 0 ]; do sleep 0.1; done
    mkdir -p "$spool/$shards"
    echo "$step" > "$spool/$shards/$step"
    spooled=true
}

move_shard() {
    mkdir -p "$GPUN_TRAINING_STATE/$shards"
    # After a restore from memory, the previous node has sent it.
    if [ -e "$spool/$shards/$step" ]; then mv "$spool/$shards/$step" "$GPUN_TRAINING_STATE/$shards"; fi
    agree moved
    spooled=false
    write_report
}

has_all_shards() {
    if [ ! -e "$name.spool" ]; then return; fi
    for other in $(seq 0 $((ranks - 1))); do
        grep -qsx "$1" "$GPUN_TRAINING_STATE/$name-$other/$1" || return 1
    done
}

save() {
    state=saved
    if [ "$saved_step" = "$step" ]; then return; fi
    if [ -e "$name.fail" ]; then
        agree failed
    else
        agree written
    fi
    if has_vote failed; then
        state=failed
        return
    fi
    if [ -e "$name.spool" ]; then spool_shard; fi
    if [ "$rank" = 0 ]; then commit; fi
    agree committed
    saved_step=$step
}

step=0
for file in "$saves"/*[0-9]; do
    if [ -e "$file" ] && [ "${file##*/}" -gt "$step" ] && has_all_shards "${file##*/}"; then step=${file##*/}; fi
done
if [ "$ranks" != 1 ]; then mkdir -p "$name.votes"; fi
resumed_step=$step
saved_step=
waited_at=
answered=0
round=0
state=training
write_report
log "begins at $step"

while :; do
    # After a restore from memory the door is new.
    if [ ! -e "$report.json" ]; then write_report; fi
    read_request
    vote=$kind
    if [ "$number" != 0 ] && [ "$number" != "$answered" ]; then vote="$vote new"; fi
    if [ -e "$name.stop" ]; then vote="$vote stop"; fi
    agree "$vote"
    if has_vote new; then
        read_request
        save
        answered=$number
        write_report
    elif has_vote leave && [ "$state" = saved ]; then
        if [ "$waited_at" != "$step" ]; then log "waits at $step"; fi
        waited_at=$step
        sleep 0.1
    elif $spooled; then
        move_shard
    elif has_vote stop; then
        break
    else
        if [ -e "$name.hang" ]; then log "hangs"; fi
        while [ -e "$name.hang" ]; do sleep 0.1; done
        sleep 0.1
        step=$((step + 1))
        log "step $step"
    fi
done
state="done"
write_report
