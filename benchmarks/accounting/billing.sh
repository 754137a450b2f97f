#!/bin/bash
# Run one workload on the site in site/, and print the refused jobs and each account's bill. It takes five minutes.
# Usage, as root: billing.sh RESIZE_OPTIONS RESIZE_CHANGE FAILURE_COMMAND. See README.md.
set -u
resize_options=$1 resize_change=$2 failure=$3
submit() { # USER SECONDS OPTION...
    runuser -u "bill-$1" -- env -C / PATH="$PATH" sbatch --parsable --no-requeue -o /dev/null "${@:3}" --wrap "sleep $2"
}
try() { # USER OPTION...
    local job
    if job=$(submit "$1" 1 --hold "${@:2}" 2>/dev/null); then echo "accepted: $*" && scancel "$job"; else echo "refused: $*"; fi
}
at() { while ((SECONDS < $1)); do sleep 0.1; done; }

try ana
try dan
try ana -A chemistry
try ana -A closed
try ana -t 31
try ana -N3
try ana -p spare
try cai -p spare
try ana -p staff
try ana -p urgent
try ana -p urgent -q short
try cai -p urgent
try cai -q short
try ana -q short -t 11
try ana -q short -c 5
try ben -a 1-2
try ben -a 1-3
sleep 5

SECONDS=0
submit ana 240 -N2 -n2 -c2 >/dev/null
# shellcheck disable=SC2086
resized=$(submit ben 240 $resize_options)
limited=$(submit ben 30 -c2)
submit cai 500 -p spare -c3 >/dev/null
at 120
(cd "$(mktemp -d)" && scontrol update JobId="$resized" "$resize_change" >/dev/null; rm -r "$PWD")
submit ana 120 -p urgent -q short -c4 >/dev/null
at 140
sh -c "$failure" >/dev/null
at 220
echo "after the failure: $(squeue -h -j "$limited" -o '%T %r')"
while [ -n "$(squeue -h)" ]; do sleep 1; done
sleep 5
# Slurm's second record of a resized job has the original start time, and the time of the resize as its submission.
SLURM_TIME_FORMAT=%s sacct -anPXD -o account,cputimeraw,alloccpus,submit,start,alloctres | awk -F'|' '$2 {
    seconds = $2 - ($4 > $5) * ($4 - $5) * $3
    match($6, /billing=[0-9]+/)
    cores[$1] += seconds
    billed[$1] += seconds * substr($6, RSTART + 8, RLENGTH - 8) / $3
} END { for (each in cores) print each, cores[each], "core seconds,", billed[each], "billed" }' | sort
