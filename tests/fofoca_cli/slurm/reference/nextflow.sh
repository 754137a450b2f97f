# Tasks in Nextflow's published wrapper, submitted, watched and killed by the lines of its SlurmExecutor. Prints what
# Nextflow reads of each. bash nextflow.sh SOURCES, which has a checkout of nextflow.
set -eu
wrapper=$1/nextflow/modules/nextflow/src/test/resources/nextflow/executor/test-bash-wrapper-with-trace.txt
declare -A ids
submit() { # NAME TIME SCRIPT; a process may have no time
    local folder=$PWD/$1
    mkdir "$folder"
    echo "$3" >"$folder/.command.sh"
    {
        echo '#!/bin/bash'
        printf '#SBATCH %s\n' "-J nf-$1" "-o $folder/.command.log" --no-requeue '--signal B:USR2@30' '-c 2' ${2:+"-t $2"} '--mem 200M'
        echo "NXF_CHDIR=$folder"
        sed "1d; s|{{folder}}|$folder|g" "$wrapper"
    } >"$folder/.command.run"
    ids[$1]=$(cd "$folder" && sbatch .command.run | grep -oP 'Submitted batch job \K\d+')
}
state() { squeue --noheader -o '%i %t' -t all -u "$(id -un)" | sed -n "s/^${ids[$1]} //p"; }

submit late 00:01:00 'sleep 600'
submit killed 00:10:00 'touch begun; sleep 600'
submit good 00:10:00 'echo out; echo err >&2; sleep 2'
submit bad '' 'exit 3'
until [ -e killed/begun ]; do sleep 0.5; done
scancel "${ids[killed]}"
for name in good bad killed late; do
    while [[ $(state $name) =~ ^(PD|CF|R|SI|CG)$ ]]; do sleep 1; done
    echo "$name: $(state $name), exit code $(cat $name/.exitcode), notices $(grep -c CANCELLED $name/.command.log)"
done
tail good/.command.{out,err}
cut -d= -f1 good/.command.trace | xargs
