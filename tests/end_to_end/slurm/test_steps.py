"""Test job steps, signals, allocations and MPI programs as a regular user on a lab of three nodes."""

import json
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.end_to_end.command_line import eventually
from tests.end_to_end.slurm.accounts import User
from tests.end_to_end.slurm.batch_jobs import MPI, run_batch_job

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]


def test_steps_run_on_all_job_nodes_and_appear_in_sacct(ana: User) -> None:
    job, out = run_batch_job(
        ana,
        """#SBATCH -N3 -n5 --mem=100M
srun -l sh -c 'echo $SLURM_NODEID $SLURM_LOCALID $SLURMD_NODENAME $(id -un)'
srun -w n2 -n1 -J named hostname
seq 2 | srun -N2 -n2 -l cat
printf '0 echo first\\n* echo other %%t\\n' >programs
srun --multi-prog programs
srun -Q -n3 -m cyclic sh -c 'exit $SLURM_PROCID' || echo code $?
squeue -hs -o '%i %j'
""",
    )
    placements = ["0 0 n1", "0 1 n1", "1 0 n2", "1 1 n2", "2 0 n3"]
    lines = [f"{rank}: {placement} {ana.name}" for rank, placement in enumerate(placements)]
    others = ["n2", "0: 1", "0: 2", "1: 1", "1: 2", "first", *(f"other {rank}" for rank in range(1, 5)), "code 2"]
    assert sorted(out.splitlines()) == sorted([*lines, *others, f"{job}.batch batch"])
    listed = ana.shell(f"sacct -nP -j {job} -o jobid,jobname,state,ntasks,nodelist").out.splitlines()
    assert listed[1:] == [
        f"{job}.batch|batch|COMPLETED|1|n1",
        f"{job}.0|sh|COMPLETED|5|n[1-3]",
        f"{job}.1|named|COMPLETED|1|n2",
        f"{job}.2|cat|COMPLETED|2|n[1-2]",
        f"{job}.3|sh|COMPLETED|5|n[1-3]",
        f"{job}.4|sh|FAILED|3|n[1-3]",
    ]


def test_sbcast_copies_file_to_all_nodes(ana: User) -> None:
    _, out = run_batch_job(
        ana,
        """#SBATCH -N2 --mem=100M
printf '#!/bin/sh\nuname -n\n' >program && chmod 750 program
sbcast program /tmp/ && sbcast program /tmp/program 2>/dev/null || echo there
sbcast --force program /tmp/program && srun /tmp/program | sort
scontrol show hostnames
""",
    )
    refused, *nodes = out.splitlines()
    assert (refused, len(set(nodes)), nodes[:2]) == ("there", 2, sorted(nodes[2:]))


def test_heterogeneous_job_components_run_concurrently(ana: User) -> None:
    _, out = run_batch_job(
        ana,
        """#SBATCH -N1 -n2 --mem=100M
#SBATCH hetjob
#SBATCH -N1 --mem=50M
srun sh -c 'echo own $SLURM_NTASKS' : sh -c 'echo other $SLURM_NTASKS'
srun --het-group=1 sh -c '[ $SLURMD_NODENAME = $SLURM_JOB_NODELIST_HET_GROUP_1 ] && echo there'
srun true : false || echo code $?
""",
    )
    lines = [line for line in out.splitlines() if "error" not in line]
    assert sorted(lines) == ["code 1", "other 3", "own 3", "own 3", "there"]


def test_salloc_allocates_components_whose_steps_share_options(ana: User) -> None:
    ana.write(
        "components.sh",
        """echo earlier output >shared
srun -l -o shared echo one : echo two
sbcast shared /tmp/copy
srun --het-group=1 sort /tmp/copy
""",
    )
    result = ana.shell("salloc -N1 --mem=100M : -N1 sh components.sh")
    assert result.out.splitlines() == ["0: one", "1: two"]
    assert "salloc: Pending job allocation" in result.err


def test_job_requeues_itself_on_time_limit_warning(ana: User) -> None:
    """As with submitit, the shell survives the signal, and the requeue command succeeds before the job stops."""
    _, out = run_batch_job(
        ana,
        """#SBATCH --mem=100M --open-mode=append --time=1 --signal=USR2@53
trap : TERM
[ "$SLURM_RESTART_COUNT" ] && exec echo again
srun bash -c 'trap : TERM; trap "scontrol requeue $SLURM_JOB_ID; echo told \\$?" USR2; while :; do sleep 0.1; done'
""",
    )
    # Shells also print the signals that killed their children.
    assert [line for line in out.splitlines() if line.startswith(("told", "again"))] == ["told 0", "again"]


def test_scancel_signals_steps_or_batch_shell(ana: User) -> None:
    (ana.home / "out").unlink(missing_ok=True)
    ana.write(
        "job.sh",
        """#!/bin/bash
trap 'echo shell' USR1
srun bash -c 'trap "echo step; exit" USR1; echo ready; while :; do sleep 0.1; done'
echo waits; srun -Q sleep 600; echo "goes on"; sleep 600 & wait
""",
    )
    job = ana.shell("sbatch --parsable --mem=100M -o out job.sh").out.strip()

    def wait_for_output(word: str) -> None:
        eventually(f"it says {word}", lambda: word in (ana.home / "out").read_text())

    eventually("it begins", (ana.home / "out").exists)
    wait_for_output("ready")
    ana.shell(f"scancel -s USR1 {job}")
    wait_for_output("waits")
    eventually("its step runs", lambda: f"{job}.1|" in ana.shell(f"sacct -nP -j {job} -o jobid,state").out)
    ana.shell(f"scancel {job}.1")
    wait_for_output("goes on")
    ana.shell(f"scancel -b -s USR1 {job}")
    wait_for_output("shell")
    lines = [line for line in (ana.home / "out").read_text().splitlines() if "signal" not in line]
    assert lines == ["ready", "step", "waits", "goes on", "shell"]


def test_tasks_on_all_nodes_get_each_signal_once(ana: User) -> None:
    traps = "trap 'echo USR1 >>got.$SLURM_PROCID' USR1; trap 'echo USR2 >>got.$SLURM_PROCID' USR2"
    ana.write("count.sh", f"#!/bin/bash\n{traps}; >got.$SLURM_PROCID; while :; do sleep 1 & wait; done\n", 0o755)
    job = ana.shell("sbatch --parsable -N2 --mem=100M -o /dev/null --wrap 'trap : USR1; srun ./count.sh'").out.strip()
    eventually("both run", lambda: len(list(ana.home.glob("got.?"))) == 2)
    for count, options in enumerate((f"-s USR1 {job}", f"-f -s USR1 {job}", f"-s USR2 {job}.0"), 1):
        ana.shell(f"scancel {options}")
        eventually("both have it", lambda count=count: len(ana.shell("cat got.?").out.split()) >= 2 * count)
    ana.shell(f"scancel {job}")
    eventually("the step's signal", lambda: f"{job}.0|0:15" in ana.shell(f"sacct -nP -j {job} -o jobid,exitcode").out)
    assert ana.shell("cat got.?").out.split() == ["USR1", "USR1", "USR2"] * 2


def test_remote_tasks_end_at_their_time_limit_and_when_srun_is_killed(ana: User) -> None:
    job, out = run_batch_job(
        ana,
        """#SBATCH -N2 -w n1,n2 --mem=100M
srun -w n2 -N1 -n1 sh -c 'sleep 600 & echo $! >worker; wait' &
until [ -s worker ]; do sleep 0.1; done
kill -KILL $!
srun -w n2 -N1 -n1 sh -c 'while kill -0 $(cat worker); do sleep 0.1; done 2>/dev/null'
srun -t5 sh -c '>limited; sleep 600' &
until [ -e limited ]; do sleep 0.1; done
scontrol show step $SLURM_JOB_ID.2
scontrol update StepId=$SLURM_JOB_ID.2 TimeLimit-=5
wait
""",
    )
    assert "TimeLimit=00:05:00" in out
    assert ana.shell(f"sacct -nP -j {job} -o state").out.split()[2:] == ["CANCELLED", "COMPLETED", "TIMEOUT"]


def test_srun_creates_job_and_salloc_lasts_until_its_command_exits(ana: User) -> None:
    ran = ana.shell("echo text | srun -Q -N2 -n2 --mem=100M -l sh -c 'cat; exit 3'")
    assert (ran.code, sorted(ran.out.splitlines())) == (3, ["0: text", "1: text"])
    ran = ana.shell("salloc --mem=100M -n2 sh -c 'srun echo $SLURM_NTASKS; squeue -h -o %i,%t; exit 4'")
    assert ran.code == 4
    job = re.search(r"Granted job allocation (\d+)", ran.err)
    assert job is not None
    assert ran.out.splitlines() == ["2", "2", f"{job[1]},R"]
    assert ana.shell("squeue -h").out == ""
    assert ana.shell("srun -N9 true").code == 1


def test_compiled_srun_runs_in_the_allocation_of_its_variables(ana: User) -> None:
    report = "sh -c 'echo $(hostname) $SLURM_TOPOLOGY_ADDR $(mktemp -u | cut -d. -f1)'"
    ana.write("nested.sh", f"#!/bin/sh\nTMPDIR=/no/such salloc -Q -w n2 --mem=100M srun {report}\n")
    assert ana.shell("sbatch -W -a 1 -w n1 --mem=200M -o nested.out nested.sh >/dev/null; cat nested.out").out == (
        "n2 n2 /tmp/tmp\n"
    )


def test_pending_elements_are_listed_singly_and_a_job_can_request_the_sandbox(ana: User) -> None:
    job = ana.shell("sbatch --parsable -H -a 1-3 -o /dev/null --wrap true").out.strip()
    assert ana.shell(f"sacct --array -nXP -j {job} -o jobid; scancel {job}").out.split() == [
        f"{job}_{n}" for n in "123"
    ]
    assert ana.shell("srun -Q --sandbox --mem=100M grep NoNewPrivs /proc/self/status").out.split() == [
        "NoNewPrivs:",
        "1",
    ]


def test_salloc_shell_runs_on_first_node(ana: User) -> None:
    ran = ana.shell("echo 'hostname; scontrol show hostnames; srun -l hostname; exit 5' | salloc -Q -N2 -n2 --mem=100M")
    first, *nodes = ran.out.splitlines()
    assert (ran.code, nodes[0]) == (5, first)
    assert sorted(nodes[2:]) == [f"0: {nodes[0]}", f"1: {nodes[1]}"]


def test_steps_and_allocations_survive_agent_restart(ana: User) -> None:
    script = "#SBATCH -N3 -n3 --mem=100M\nsrun -l bash -c 'for i in {1..8}; do echo $i; sleep 1; done'"
    (ana.home / "out").unlink(missing_ok=True)  # an earlier test's output would look like a start
    with ThreadPoolExecutor() as threads:
        allocation = threads.submit(ana.shell, "salloc -Q --mem=100M sh -c '>granted; sleep 8'")
        ran = threads.submit(run_batch_job, ana, script)
        eventually("the allocation is granted", (ana.home / "granted").exists)
        eventually("it begins", (ana.home / "out").exists)
        eventually("all run", lambda: len(set((ana.home / "out").read_text().splitlines())) >= 3)
        for node in ("n1", "n2"):
            ana.fofoca.ok("lab", "kill", node)
        for node in ("n1", "n2"):
            ana.fofoca.ok("lab", "start", node)
        assert sorted(ran.result()[1].splitlines()) == [f"{rank}: {i}" for rank in range(3) for i in range(1, 9)]
        assert (allocation.result().code, allocation.result().err) == (0, "")


def test_step_waits_for_an_agent_that_is_restarting(ana: User) -> None:
    script = "#SBATCH -N3 -n3 --mem=100M\nsrun true; >began; until rm resume 2>&-; do sleep 0.1; done; srun hostname"
    with ThreadPoolExecutor() as threads:
        ran = threads.submit(run_batch_job, ana, script)
        eventually("it begins", (ana.home / "began").exists)
        ana.fofoca.ok("lab", "kill", "n2")
        ana.write("resume", "")
        time.sleep(2)
        ana.fofoca.ok("lab", "start", "n2")
        assert sorted(ran.result()[1].split()) == ["n1", "n2", "n3"]


def test_timed_out_job_can_save_results_and_gets_notice(ana: User) -> None:
    saves = "trap 'sleep 8; echo saved; exit 0' TERM\nsleep 100 & wait\n"
    for files, noted in (("", "out"), ("#SBATCH -e errors\n", "errors")):
        job, out = run_batch_job(ana, f"#SBATCH --mem=100M -t 0:04\n{files}{saves}")
        assert "saved" in out.splitlines()
        notice = rf"slurmstepd: error: \*\*\* JOB {job} ON n\d CANCELLED AT [-\dT:]+ DUE TO TIME LIMIT \*\*\*\n"
        assert re.search(notice, (ana.home / noted).read_text())


def test_array_element_has_own_job_id(ana: User) -> None:
    """The ID must survive conversion to a double, which is how most JSON parsers store numbers."""
    job = ana.shell("sbatch --parsable --mem=50M -o o%j --array=0-2 --wrap 'echo $SLURM_JOB_ID; sleep 600'").out.strip()
    eventually("all run", lambda: sum(bool(path.read_text()) for path in ana.home.glob("o[0-9]*")) == 3)
    listed = json.loads(ana.shell(f"squeue --json -j {job}").out)["jobs"]
    ids = {element["array_task_id"]["number"]: int(float(element["job_id"])) for element in listed}
    assert ids[2] == int(job)
    assert all((ana.home / f"o{job_id}").read_text() == f"{job_id}\n" for job_id in ids.values())
    assert ana.shell(f"scancel {ids[1]}").code == 0
    eventually("one has ended", lambda: ana.shell(f"squeue -h -j {job} -o %K").out.split() == ["0", "2"])
    assert ana.shell(f"sacct -X -n -P -j {ids[1]} -o jobid,jobidraw").out == f"{job}_1|{ids[1]}\n"
    ana.shell(f"scancel {job}")


ELEMENT = """#!/bin/sh
#SBATCH --mem=50M -o e%a --array=0-11%2
stat -c %w /run/job; id -u; pwd; ls -A /tmp /dev/shm | grep -v :$ | wc -w
ps -u $(id -u) -o comm= | grep -c sleep
mkdir -p /tmp/a/b; echo x >/tmp/a/b/c; chmod 500 /tmp/a/b; touch /dev/shm/x
[ $SLURM_ARRAY_TASK_ID != 5 ] || srun -Q -n1 true
sleep 1000 &
exit $((SLURM_ARRAY_TASK_ID == 3 ? 7 : 0))
"""


def test_array_elements_reuse_containers_without_seeing_leftovers(ana: User) -> None:
    ana.write("job.sh", ELEMENT)
    job = ana.shell("sbatch --parsable --wait -w n1 job.sh").out.strip()  # Each further node needs its own containers.
    outputs = [(ana.home / f"e{index}").read_text().splitlines() for index in range(12)]
    assert [lines[1:] for lines in outputs] == [[str(ana.uid), str(ana.home), "0", "0"]] * 12
    assert len({lines[0] for lines in outputs}) < 6
    listed = ana.shell(f"sacct -nP -j {job} -o JobID,ExitCode").out.split()
    assert f"{job}_3|7:0" in listed
    assert [line for line in listed if line.partition("|")[0].endswith(".0")] == [f"{job}_5.0|0:0"]


def test_elements_get_an_empty_runtime_directory_and_steps_start_under_a_file_size_limit(ana: User) -> None:
    line = "cd /run/user/$(id -u) && mkdir lock && stat -c %a . && srun -Q echo step"
    ran = ana.shell(
        f"ulimit -Sf 64; sbatch -W -a 1-3%1 -w n1 --mem=50M -o run%a --wrap '{line}' >/dev/null; cat run[123]"
    )
    assert ran.out == "700\nstep\n" * 3


def test_elements_in_ranges_get_same_variables_files_and_steps(ana: User) -> None:
    varying = "-e _TIME= -e _LINE -e NODE -e TOPOLOGY -e HOSTNAME -e _PID -e _TASK_MAX -e _TASK_COUNT -e 'JOB_*ID='"
    line = f"echo $SLURM_JOB_ID $SLURM_JOBID; env | grep -v {varying} | sort; cat; echo $SLURM_ARRAY_TASK_ID >&2"
    ana.write("job.sh", f"#!/bin/bash\n{line}\n[ $SLURM_ARRAY_TASK_ID != 3 ] || srun -Q -n1 true\n")
    ana.write("input", "read\n")
    submit = "sbatch --parsable --wait --mem=50M -i input -o %A.%3a.out -e %j.err --array=1-$1:2 job.sh"
    alone, ranged = (ana.shell(submit, str(last)).out.strip() for last in (5, 119))
    outputs = [(ana.home / f"{job}.003.out").read_text().splitlines() for job in (alone, ranged)]
    assert outputs[0][1:] == outputs[1][1:]
    listed = dict(row.split("|") for row in ana.shell(f"sacct -nP -j {ranged} -o JobID,JobIDRaw").out.split())
    assert f"{ranged}_3.0" in listed
    for index in range(1, 120, 2):
        number = listed[f"{ranged}_{index}"]
        assert (ana.home / f"{ranged}.{index:03}.out").read_text().startswith(f"{number} {number}\n")
        assert (ana.home / f"{number}.err").read_text() == f"{index}\n"


def test_only_element_with_killed_supervisor_is_retried(ana: User) -> None:
    script = """
echo >>begun$SLURM_ARRAY_TASK_ID
[ $SLURM_ARRAY_TASK_ID != 2 ] || [ $(wc -l <begun2) != 1 ] || sleep 600
echo >>done$SLURM_ARRAY_TASK_ID
"""
    job = ana.shell('sbatch --parsable --mem=50M -o /dev/null --array=0-4%1 --wrap "$1"', script).out.strip()
    eventually("others have been there before", (ana.home / "begun2").exists)
    os.kill(next(supervisors_of(ana.fofoca.lab, f"{job}.2.1")), signal.SIGKILL)
    ana.fofoca.ok("wait", job)
    counts = [len((ana.home / f"{marker}{index}").read_text()) for marker in ("begun", "done") for index in range(5)]
    assert counts == [1, 1, 2, 1, 1, *[1] * 5]


def test_killed_output_writer_corrupts_output_of_at_most_one_array_element(ana: User) -> None:
    # A writer can exit faster than the processes are listed, so one element waits for the kill.
    script = """
[ $SLURM_ARRAY_TASK_ID != 9 ] || until [ -e killed ]; do : >waiting; sleep 0.02; done
echo $SLURM_ARRAY_TASK_ID
"""
    job = ana.shell('sbatch --parsable --mem=50M -o w%a --array=0-59%1 --wrap "$1"', script).out.strip()

    def kill_writer() -> bool:
        for process in psutil.process_iter(["uids", "cmdline"]):
            if process.info["uids"].real == ana.uid and "--range" in (process.info["cmdline"] or ()):
                with suppress(psutil.NoSuchProcess):
                    process.kill()
                    return True
        return False

    eventually("an element waits", (ana.home / "waiting").exists)
    eventually("a worker has a writer", kill_writer)
    (ana.home / "killed").touch()
    ana.fofoca("wait", job)
    first_attempts = [task["index"] for task in ana.fofoca.job(int(job))["tasks"] if task["attempt"] == 1]
    assert sum((ana.home / f"w{index}").read_text() == f"{index}\n" for index in first_attempts) >= 59


def supervisors_of(lab: str, container: str) -> Iterator[int]:
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            words = (process / "cmdline").read_bytes()
            if f"--guest\0/var/lib/fofoca-lab-{lab}/".encode() in words and words.endswith(f"/{container}\0".encode()):
                yield int(process.name)


def test_array_elements_can_be_cancelled_and_released_individually(ana: User) -> None:
    ana.write("job.sh", "#!/bin/bash\necho $SLURM_ARRAY_TASK_ID $SLURM_ARRAY_TASK_COUNT\n")
    job = ana.shell("sbatch --parsable --mem=100M -o a%a --hold --array=1-4,7,9 job.sh").out.strip()
    assert ana.shell(f"scancel {job}_[2-3]; scontrol release {job}_1,{job}_9").code == 0
    eventually("two have run", lambda: (ana.home / "a1").exists() and (ana.home / "a9").exists())
    assert ana.shell(f"squeue -h -j {job} -o '%i %t %r'").out == f"{job}_[4,7] PD JobHeldUser\n"
    assert ana("cancel", f"{job}.4").code == ana("release", f"{job}.7").code == 0
    assert ana("wait", job).code != 0
    assert [path.read_text() for path in sorted(ana.home.glob("a[0-9]"))] == ["1 6\n", "7 6\n", "9 6\n"]


@pytest.mark.parametrize(("compiler", "launcher", "served"), [
    ("mpicc.openmpi", "mpirun.openmpi", "pmix"), ("mpicc.mpich", "mpiexec.hydra", "pmi2"),
])  # fmt: skip
def test_mpi_programs_find_their_hosts(ana: User, compiler: str, launcher: str, served: str) -> None:
    if shutil.which(compiler) is None or shutil.which(launcher) is None:
        pytest.skip(f"no {compiler}; `tools/prepare-host test` installs it")
    source = ana.write("program.c", MPI)
    subprocess.run([compiler, "-o", ana.home / "program", source], check=True)
    for network in ("bridge", "host"):
        (ana.home / "errors").unlink(missing_ok=True)
        _, out = run_batch_job(
            ana,
            f"""#SBATCH -N3 -n3 --mem=300M --network={network}
# MPICH over UCX's TCP transport often hangs in MPI_Finalize, also without Fofoca. A program is therefore stopped
# soon after all of its ranks have printed their line.
each() {{
    ranks=$1; shift; : >said
    timeout -k 1 60 "$@" >said 2>>errors &
    while kill -0 $! 2>/dev/null && [ "$(wc -l <said)" -lt "$ranks" ]; do sleep 0.2; done
    timeout 3 tail --pid=$! -s 0.2 -f /dev/null
    sort said  # before the kill, which makes the launcher print a banner
    kill $! 2>/dev/null
    wait
}}
each 3 {launcher} ./program | cut -c-4
each 3 srun --mpi={served} -l ./program
each 2 srun -On2 -N1 ./program | cut -c-4
SLURM_MPI_TYPE={served} each 2 srun -On2 -N1 env ./program | cut -c-4  # as a program that only loads its library
""",
        )
        on_three = ["0: 3", "1: 3", "2: 3", "0: 0: 3 0/3", "1: 1: 3 1/3", "2: 2: 3 2/3"]
        assert out.splitlines() == [*on_three, *["0: 1", "1: 1"] * 2], (ana.home / "errors").read_text()


def test_tasks_on_every_node_get_their_grace_period(ana: User) -> None:
    task = "trap 'sleep 3; touch saved.$SLURM_PROCID; exit' TERM; touch began.$SLURM_PROCID; while :; do sleep 1; done"
    ana.write("task.sh", f"#!/bin/sh\n{task}\n", 0o755)
    job = ana.shell("sbatch --parsable -N2 --mem=100M -o /dev/null --wrap 'srun ./task.sh'").out.strip()
    eventually("both run", lambda: len(list(ana.home.glob("began.?"))) == 2)
    ana.shell(f"scancel {job}")
    eventually("both have saved their state", lambda: len(list(ana.home.glob("saved.?"))) == 2)


def test_steps_list_their_local_ranks_and_have_unique_ids(ana: User) -> None:
    nested = "srun -N2 -n2 sh -c 'echo $SLURM_STEP_ID; srun -N1 -n1 printenv SLURM_STEP_ID'"
    _, out = run_batch_job(ana, f"#SBATCH -N2 -n4 --mem=100M\nsrun printenv SLURM_GTIDS\n{nested}\n")
    assert sorted(out.split()) == ["0,1", "0,1", "1", "1", "1000000", "2", "2,3", "2,3"]


def test_second_node_outlasts_its_sleep_and_reports_an_oom_kill(ana: User) -> None:
    second = "srun -Q -N1 -n1 -w n2"
    line = f"{second} pkill -x sleep; {second} tail /dev/zero; echo survived"
    job = ana.shell(f"sbatch --parsable -W -N2 -w n1,n2 --mem=50M -o oom --wrap '{line}'").out.strip()
    assert ana.shell("tail -1 oom").out == "survived\n"
    states = ["COMPLETED", "COMPLETED", "COMPLETED", "OUT_OF_MEMORY"]
    eventually("the step's state", lambda: ana.shell(f"sacct -nP -j {job} -o state").out.split() == states)


@pytest.mark.parametrize("array", ["", "-a 1-4%1"])
def test_script_writes_to_its_output_file_itself_and_the_log_follows(ana: User, array: str) -> None:
    line = "echo first; grep -c first /proc/$$/fd/2 >seen; sleep 0.1; cat seen; seq 200000"
    job = ana.shell(
        f"sbatch --parsable -W {array} --mem=50M -o own%a --wrap 'test -f /dev/stdout && {{ {line}; }}'"
    ).out
    task = job.strip() + ".4" * bool(array)
    assert ana.fofoca.ok("logs", task).out.split() == ["first", "1", *map(str, range(1, 200_001))]


def test_files_of_a_step_are_in_the_same_directory_on_every_node(ana: User) -> None:
    steps = "cd sub; srun -i in -o both cat; srun -D below -o part.%t cat ../in"
    ana.shell("mkdir -p sub/below; echo right >sub/in; echo wrong >in")
    ana.shell('sbatch -W -N2 --mem=50M -o steps.log --wrap "$1"', steps)
    assert ana.shell("cat steps.log sub/both sub/below/part.0 sub/below/part.1").out == "right\n" * 4


def test_requeued_script_restarts_only_after_its_last_attempt_has_exited(ana: User) -> None:
    first = "trap 'sleep 2; echo saved >>order; exit 1' TERM; scontrol requeue $SLURM_JOB_ID; sleep 600 & wait"
    ana.write("twice.sh", f'#!/bin/bash\n[ -z "$SLURM_RESTART_COUNT" ] || exec echo again >>order\n{first}\n')
    assert ana.shell("sbatch -W -N2 --mem=50M -o /dev/null twice.sh >/dev/null; cat order").out == "saved\nagain\n"


def test_step_on_another_node_ends_when_its_output_pipe_is_closed(ana: User) -> None:
    _, out = run_batch_job(
        ana,
        """#SBATCH -N2 -w n1,n2 --mem=100M
srun -w n2 -N1 -n1 sh -c 'echo $$ >writer; exec yes' | head -n1
echo code ${PIPESTATUS[0]}
srun -w n2 -N1 -n1 sh -c 'while kill -0 $(cat writer); do sleep 0.1; done 2>/dev/null; echo gone'
""",
    )
    assert "Lost the step's tasks" not in out
    assert {"y", "code 1", "gone"} <= set(out.splitlines())


def test_step_on_another_node_continues_when_its_output_disk_is_full(ana: User) -> None:
    _, out = run_batch_job(
        ana,
        """#SBATCH -N2 -w n1,n2 --mem=100M
srun -w n2 -N1 -n1 sh -c 'seq 2000000; echo finished >&2' >/dev/full || echo code $?
srun sh -c '[ $SLURM_PROCID = 0 ] || echo result' &>/dev/full || echo without stderr $?
""",
    )
    assert out.count("tasks on n2: [Errno 28] No space left on device") == 1
    assert {"finished", "code 1", "without stderr 1"} <= set(out.splitlines())


# In the first run, the task on n2 survives a SIGTERM before its host fails.
PATIENT_SCRIPT = """#!/bin/bash
#SBATCH -N2 -w n1,n2 --mem=100M
srun bash -c '
    [ $SLURM_PROCID = 0 ] || [ -e survived ] && exit 0
    trap ">survived" TERM
    touch on-n2
    while :; do sleep 0.1; done' &
until [ -e on-n2 ]; do sleep 0.1; done
[ -e survived ] || kill $!
wait $!
echo $? >>step-codes
"""
IMPATIENT_SCRIPT = """#!/bin/bash
#SBATCH -N2 -w n1,n2 --mem=100M --no-requeue -o impatient.out
srun bash -c '>rank-$SLURM_PROCID; exec sleep 600' &
until grep -q 'tasks on n2' impatient.out; do sleep 0.1; done
kill $!
wait $! || touch gave-up
"""


def test_script_does_not_continue_after_a_step_that_lost_a_host(ana: User) -> None:
    ana.write("job.sh", PATIENT_SCRIPT)
    ana.write("impatient.sh", IMPATIENT_SCRIPT)
    ana.fofoca.ok("settings", "set", "policy/default", "batch_lost_grace=1h")
    try:
        job = ana.shell("sbatch --parsable -o lost.out job.sh").out.strip()
        ana.shell("sbatch impatient.sh")
        eventually("the step survives SIGTERM", (ana.home / "survived").exists)
        eventually("the impatient step runs", (ana.home / "rank-1").exists)
        ana.fofoca.ok("lab", "kill", "n2", "--host")
        eventually("srun reports the loss", lambda: "tasks on n2" in (ana.home / "lost.out").read_text())
        eventually("SIGTERM ends the wait of the other srun", (ana.home / "gave-up").exists)
    finally:
        ana.fofoca("lab", "start", "n2")
        ana.fofoca.ok("settings", "set", "policy/default", "batch_lost_grace=0")
    eventually("the job completes", lambda: ana.shell(f"sacct -nXP -o state -j {job}").out == "COMPLETED\n")
    assert ana.shell(f"sacct -nXPD -o state -j {job}").out.split() == ["NODE_FAIL", "COMPLETED"]
    assert (ana.home / "step-codes").read_text() == "0\n"


def test_lines_wait_and_kill_causes_span_nodes(ana: User) -> None:
    job, out = run_batch_job(
        ana,
        """#SBATCH -N2 -n4 --mem=100M
srun -l seq 30000 | (sleep 1; grep -cE '^[0-3]: [0-9]+$')
srun -W1 sh -c '[ $SLURM_PROCID = 3 ] || sleep 600' 2>errors
srun sh -c 'kill -9 $$' 2>>errors
srun -Q -N1 -n1 sh -c 'kill -9 $$'
srun -Q -N1 -n1 tail /dev/zero
grep -c event errors
""",
    )
    assert [line for line in out.splitlines() if not line.startswith("slurmstepd:")] == ["120000", "0"]
    assert ana.shell(f"sacct -nP -j {job} -o state").out.split()[3:] == [*["CANCELLED"] * 3, "OUT_OF_MEMORY"]


def test_every_component_receives_the_input(ana: User) -> None:
    assert ana.shell("echo hi | srun -Q --mem=50M wc -c : --mem=50M wc -c").out == "3\n3\n"


def test_killed_srun_releases_its_job(ana: User) -> None:
    ana.shell(
        "{ srun -J orphan --mem=50M sh -c '>begun; sleep 600' & }; until [ -e begun ]; do sleep 0.1; done; kill -9 $!"
    )
    eventually("the job has finished", lambda: not ana.shell("squeue -h -n orphan").out, timeout_s=60)


def test_salloc_keeps_early_input_and_releases_its_job_on_hangup(ana: User) -> None:
    ana.write(
        "hangup.py",
        """import os, pty
pid, terminal = pty.fork()
if not pid:
    os.execvp("salloc", ["salloc", "-J", "hangup", "--mem=50M"])
os.write(terminal, b"echo typed$((1 + 1))\\n")
screen = b""
while b"typed2" not in screen:
    screen += os.read(terminal, 1000)
os.close(terminal)
os.wait()
""",
    )
    assert ana.shell("timeout 40 /usr/bin/python3 hangup.py").code == 0
    eventually("the job has finished", lambda: not ana.shell("squeue -h -n hangup").out, timeout_s=60)


LINES_SCRIPT = """#!/bin/bash
seq -f "$SLURM_PROCID-%.0f" 100000
echo "error-$SLURM_PROCID" >&2
echo "last-$SLURM_PROCID"
ls -l /proc/[0-9]*/fd/ 2>/dev/null | grep -q '^l.w.*/shared\\.' && touch "writer-$SLURMD_NODENAME"
exit 3
"""


@pytest.mark.parametrize(
    ("step", "error_file"),
    [
        ("srun -o shared.out ./lines.sh", "shared.out"),
        ("srun -o shared.out -e shared.err ./lines.sh", "shared.err"),
        (
            "for node in n1 n2; do srun -N1 -n1 -w $node --open-mode=append -o shared.out "
            "env SLURM_PROCID=$((${node#n} - 1)) ./lines.sh; done",
            "shared.out",
        ),
    ],
)
def test_only_the_node_of_srun_writes_a_shared_output_file(ana: User, step: str, error_file: str) -> None:
    ana.shell("rm -f shared.* writer-*")
    ana.write("lines.sh", LINES_SCRIPT)
    _, out = run_batch_job(ana, f"#SBATCH -N2 -w n1,n2 --mem=100M\nchmod +x lines.sh\n{step}\ntrue\n")

    assert [path.name for path in ana.home.glob("writer-*")] == ["writer-n1"]
    lines = (ana.home / "shared.out").read_text().splitlines()
    for rank in "01":
        errors = [f"error-{rank}"] if error_file == "shared.out" else []
        expected = [*(f"{rank}-{number}" for number in range(1, 100_001)), *errors, f"last-{rank}"]
        assert [line for line in lines if line.startswith((f"{rank}-", f"error-{rank}", f"last-{rank}"))] == expected
    text = (ana.home / error_file).read_text()
    assert "error-0\n" in text
    assert "error-1\n" in text
    assert "srun" not in text
    assert re.search(r"^srun: error: n2: task .: Exited with exit code 3$", out, re.MULTILINE)


def test_gang_of_commands_has_an_output_file_for_each_node(ana: User) -> None:
    options = ("--nodes", "2", "--cpu", "0.1", "--memory", "50M", "--output", "gang.out")
    submitted = ana.shell('fofoca submit "$@" -- printenv FOFOCA_RANK', *options)
    ana.fofoca.ok("wait", submitted.out.strip())

    assert "gang.out.1" in submitted.err
    assert {path.name: path.read_text() for path in ana.home.glob("gang.out*")} == {
        "gang.out": "0\n",
        "gang.out.1": "1\n",
    }
