#!/bin/sh
# Submit the four steps of the workflow, and print the ID of the last job.
set -eu
cd "$(dirname "$0")"

# step NAME [OPTION...] submits NAME.sh and prints the job's ID.
step() {
    name=$1
    shift
    fofoca submit --name "$name" --image busybox --cpu 100m --memory 32M \
        --volume homes/workflow:/data --config "/step.sh=@$name.sh" "$@" -- sh /step.sh
}

extract=$(step extract)
total=$(step total --dependency "afterok:$extract" --kill-on-invalid-dep)
rank=$(step rank --dependency "afterok:$extract" --kill-on-invalid-dep)
step report --dependency "afterok:$total:$rank" --kill-on-invalid-dep
