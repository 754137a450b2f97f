#!/bin/bash
# Run one accounting scenario through the Slurm commands in PATH, and print which jobs run, wait or are refused, and why.
# The output on Fofoca must equal slurm-22.05.txt. See README.md for the cluster that it needs.
# Usage, as root: scenario.sh USER1 USER2 USER3
set -u
ana=$1 ben=$2 cai=$3
manage() { sacctmgr -i "$@" >/dev/null || echo "sacctmgr $*: failed"; }
as() { runuser -u "$1" -- env PATH="$PATH" bash -c 'cd && "$@"' - "${@:2}"; }
submit() { # NAME USER OPTION...
    local error
    error=$(as "$2" sbatch -J "$1" -t 5 --mem=50M -o /dev/null "${@:3}" --wrap 'sleep 280' 2>&1 >/dev/null) && return
    echo "$1 refused: $(grep -oE '\b(QOS|Assoc)(Max|Grp)[A-Za-z]+|submission failed: .*' <<<"$error" | xargs -d '\n')"
}
snapshot() { squeue -h -r -o '%j %K %a %q %T %r' | sed 's| N/A||' | LC_ALL=C sort; }
show() { # Print the queue once it has stopped changing, and then empty it.
    local before=- now
    while sleep 4; now=$(snapshot); [ "$now" != "$before" ]; do before=$now; done
    echo "$now"
    for user in "$ana" "$ben" "$cai"; do scancel -u "$user"; done
    while [ -n "$(squeue -h)" ]; do sleep 1; done
    sleep 2
}

manage add qos short MaxWall=10 MaxJobsPerUser=2 Flags=DenyOnLimit Priority=10
manage add qos long MaxTRESPerUser=gres/gpu=1 MaxSubmitJobsPerUser=3
manage add account science GrpTRES=gres/gpu=3
manage add account physics parent=science GrpTRES=gres/gpu=2
manage add account biology parent=science MaxJobs=1 MaxWall=20
manage add account arts GrpTRESMins=cpu=30
manage add user "$ana" account=physics,arts DefaultAccount=physics qos=normal,short,long
manage add user "$ben" account=biology qos=normal,short
manage add user "$cai" account=arts
sleep 3

echo '# GPU limits in an account tree'
submit a1 "$ana" --gres=gpu:2
submit a2 "$ana" --gres=gpu:1
submit a3 "$ana"
sleep 2
submit b1 "$ben" --gres=gpu:2
show

echo '# Gangs'
submit a1 "$ana" -N3 --gres=gpu:1
submit a2 "$ana" -N2 --gres=gpu:1
submit b1 "$ben" -N2
submit b2 "$ben" -N2
show

echo '# QOS'
submit b1 "$ben" -q short -a 0-2
submit b2 "$ben" -q short -t 11
submit b3 "$ben" -q long
submit b4 "$ben" -q unknown
submit a1 "$ana" -q long --gres=gpu:1
submit a2 "$ana" -q long --gres=gpu:1
submit a3 "$ana" -q long -a 0-1
submit a4 "$ana" -q long
submit a5 "$ana" -q long
show

echo '# Budget, wall time, membership and licences'
submit c1 "$cai" -N2 -t 10
sleep 2
submit c2 "$cai" -t 11
submit a1 "$ana" -A arts -t 9
submit b1 "$ben" -t 21
submit b2 "$ben" -A physics
submit a2 "$ana" -L solver:3
submit a3 "$ana" -N2 -L solver:1
submit a4 "$ana" -L solver:1
sleep 2
submit a5 "$ana" -L solver:1
show
