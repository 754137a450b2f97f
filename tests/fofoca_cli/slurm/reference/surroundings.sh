#!/bin/bash
# Print what a script and its steps find around them: process IDs, signals, limits, variables and exit codes.
# The guide lists the variables that only one side has. The reference cluster binds no tasks.
# Steps with several tasks have --mpi=none, which is the default only in Slurm.
NOT_COMPARED='FOFOCA|^SLURM_(WORKING_CLUSTER|JOB_START_TIME|JOB_END_TIME)$|_PACK_GROUP_|_MCA_|^UCX_|_CPU_BIND'
cat >survey <<'JOB'
#!/bin/bash
# Bash changes its own signals, so a child reports them. Each C library reserves signals 32 and 33 for itself.
env --list-signal-handling true 2>&1 | awk '{ print "signal " $1 " " $NF }' | grep -v ' 3[23] '
echo "task PID is own: $((SLURM_TASK_PID == $$)), leads group: $(($(cut -d' ' -f5 /proc/$$/stat) == $$))"
echo "umask $(umask), nice $(nice), descriptors $(ls /proc/self/fd | xargs), terminal $(tty)"
echo "files $(ulimit -Sn), stack $(ulimit -Ss), core $(ulimit -Sc), size $(ulimit -Sf), CPU $(ulimit -St)"
echo "processes $(ulimit -Su), data $(ulimit -Sd), locked $(ulimit -Sl)"
JOB
cat >meet <<'JOB'
#!/bin/bash
touch "started.$SLURM_JOB_ID"
until [ "$(ls started.* | wc -l)" = 4 ]; do sleep 0.1; done
echo "script $$" >>pids
srun -n1 sh -c 'echo "step $$"' >>pids
JOB
chmod +x survey meet
submit() { sbatch --parsable --wait --mem=100M "$@"; }

echo "== a caller with unusual signals, limits and umask"
(
    umask 027
    ulimit -S -n 500 -s 4000 -c 8 -f 900000 -t 3000 -u 2000 -d 4000000 -l 16
    unusual() { nice -n 3 env --ignore-signal=HUP,USR2,PIPE --block-signal=USR1 "$@" 7</dev/null; }
    unusual sbatch -Q --wait --mem=100M -o script.out survey
    unusual sbatch -Q --wait --mem=100M -o array.out -a 1 survey
    unusual sbatch -Q --wait --mem=100M -o step.out --wrap 'srun ./survey'
    unusual sbatch -Q --wait --mem=100M -N2 -o nodes.out --wrap 'srun --mpi=none -o node%n.out ./survey'
    unusual srun -Q --mem=100M ./survey >alone.out
)
for name in script array step node0 node1 alone; do sed "s/^/$name: /" $name.out; done

echo "== a script with unusual signals and umask starts a step"
submit -N2 -o nodes.out --wrap 'umask 077; exec 7</dev/null
    for count in 1 2; do env --ignore-signal=HUP,USR2 --block-signal=USR1 srun --mpi=none -N$count -o inner$count%n.out ./survey; done' >/dev/null
for name in inner10 inner20 inner21; do head -n -2 $name.out | sed "s/^/$name: /"; done

echo "== concurrent jobs"
submit -w n1 -o /dev/null meet >/dev/null &
submit -w n1 -o /dev/null meet >/dev/null &
submit -w n2 -o /dev/null -a 1-2 meet >/dev/null
wait
echo "$(wc -l <pids) processes have $(cut -d' ' -f2 pids | sort -u | wc -l) IDs"

echo "== exit codes"
for line in 'exit 3' 'exit 130' 'exit 255' 'kill -TERM $$' 'kill -INT $$' 'kill -KILL $$' 'kill -PIPE $$' 'kill 0'; do
    job=$(submit -o /dev/null --wrap "$line")
    waited=$?
    srun -Q --mem=100M sh -c "$line" 2>/dev/null
    alone=$?
    submit -o code.out --wrap "srun sh -c '$line' 2>/dev/null; echo \$?" >/dev/null
    until recorded=$(sacct -nPX -j "$job" -o state,exitcode | grep -v 'RUNNING\|PENDING'); do sleep 0.2; done
    echo "$line: sbatch $waited, sacct $recorded, srun $alone, step $(cat code.out)"
done

echo "== interrupted commands"
held=$(sbatch --parsable --hold --wrap true)
python3 - "$held" <<'PYTHON'
import signal, subprocess, sys, time

def names():
    return subprocess.check_output(["squeue", "-h", "--me", "-o", "%j"], text=True).split()

commands = ("sbatch -W --wrap true", "srun true", "salloc true")
for name in ("SIGINT", "SIGTERM"):
    for program, *words in map(str.split, commands):
        line = ["env", "--default-signal", program, "-J", program + name, "-d", f"afterok:{sys.argv[1]}", *words]
        process = subprocess.Popen(line, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        while program + name not in names():
            time.sleep(0.2)
        time.sleep(1)
        process.send_signal(signal.Signals[name])
        # Slurm's srun and salloc exit with 1, so a loop continues. Fofoca's die by the signal, like sbatch.
        status = process.wait() if program == "sbatch" else bool(process.wait())
        print(program, name, "status", status, "job remains", program + name in names())
PYTHON
scancel --me

echo "== variables"
env >caller.env
submit -o /dev/null --wrap 'env >script.env; srun env >step.env' >/dev/null
names() { cut -d= -f1 "$1.env" | LC_ALL=C sort -u; }
echo "script: $(LC_ALL=C comm -13 <(names caller) <(names script) | grep -Ev "$NOT_COMPARED" | xargs)"
echo "step: $(LC_ALL=C comm -13 <(names script) <(names step) | grep -Ev "$NOT_COMPARED" | xargs)"
