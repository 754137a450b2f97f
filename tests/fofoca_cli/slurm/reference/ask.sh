#!/bin/bash
# Asks the Slurm whose commands come first in PATH, as who calls it: ask.sh FOLDER HERE. HERE is where this file is.
# FOLDER gets the answers: scripts/NUMBER/ with what a script left, questions/NUMBER with what a question was answered.
top=$1 here=$2
export GIVEN=given USER=$(id -un)
mkdir -p "$top/scripts" "$top/questions" "$top/jobs"
grep -qs FROM_PROFILE ~/.profile || echo 'export FROM_PROFILE=profile' >>~/.profile
number=0
for file in "$here"/split/*.sh; do
    number=$((number + 1)); folder=$top/scripts/$number
    mkdir -p "$folder/below"; cd "$folder" || exit 2
    options=$(sed -n 1p "$file")
    tail -n +2 "$file" >job.sh
    options=${options//SUBMITTED/$folder}
    [[ $options == SCRIPT* ]] && options="job.sh${options#SCRIPT}"
    [[ $options == *--wrap* || $options == job.sh* ]] || { [[ $options == *" : "* ]] && options="${options/ : / : } job.sh" || options="$options job.sh"; }
    eval "sbatch --parsable $options" >../$number.id 2>../$number.said || echo refused >../$number.id
done
while [ -n "$(squeue -h --me -o %i)" ]; do sleep 1; done
cd "$top/scripts" || exit 2
sacct -n -X -P -j "$(cat -- *.id | cut -d';' -f1 | paste -sd,)" -o jobid,state,exitcode >ended
for id in *.id; do
    grep -E "^$(cut -d';' -f1 "$id")[_+|]" ended | cut -d'|' -f2- >"${id%.id}.state"
done
cd "$top/jobs" || exit 2
. "$here/jobs.sh"
number=0
while IFS= read -r question; do
    [[ $question == \#* ]] && continue
    number=$((number + 1))
    (eval "$question") >"$top/questions/$number" 2>&1 </dev/null
    echo "code $?" >>"$top/questions/$number"
done <"$here/questions.txt"
declare -p fine failed killed both parts gone runs held later after never many whole memory >"$top/ids"
scancel -u "$USER"
while [ -n "$(squeue -h --me -o %i)" ]; do sleep 0.5; done
