"""Run multi-node scripts on a lab whose nodes have two, two and four cores."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.command_line import eventually
from tests.end_to_end.slurm.accounts import User
from tests.end_to_end.slurm.batch_jobs import MPI, run_batch_job

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]

COUNT = "sort | uniq -c | xargs"


@pytest.fixture(scope="module", autouse=True)
def large_third_node(users: tuple[User, User]) -> Iterator[None]:
    ana, _ = users
    config = Path(f"/run/fofoca-lab-{ana.fofoca.lab}/n3.toml")

    def resize(cores: int) -> None:
        config.write_text(re.sub(r"(?m)^cpu_milli = \d+", f"cpu_milli = {1000 * cores}", config.read_text()))
        ana.fofoca.ok("lab", "kill", "n3")
        ana.fofoca.ok("lab", "start", "n3")
        eventually("n3 has its new size", lambda: ana.shell("sinfo -h -n n3 -o '%c %t'").out == f"{cores} idle\n")

    try:
        resize(4)
        yield
    finally:
        resize(2)


def test_step_runs_only_on_the_nodes_of_its_constraint(ana: User) -> None:
    steps = "srun -C node=n2 hostname; srun -C node=n3 -x n1 hostname || echo refused"
    result = ana.shell(f"sbatch -QW -w n1,n2 --mem=50M -o out -e /dev/null --wrap '{steps}'; cat out")
    assert result.out.split() == ["n2", "refused"]


def test_tasks_use_all_cores_of_unequal_nodes(ana: User) -> None:
    assert "using 8 processors" in ana.shell("sbatch --test-only -n8 --wrap true").err
    assert ana.shell("sbatch -n9 --wrap true").code == 1
    subprocess.run(["mpicc.openmpi", "-o", ana.home / "program", ana.write("program.c", MPI)], check=True)
    job, out = run_batch_job(
        ana,
        f"""#SBATCH -n8 --mem-per-cpu=200M
echo $SLURM_JOB_NODELIST $SLURM_JOB_CPUS_PER_NODE $SLURM_TASKS_PER_NODE
srun hostname | {COUNT}
mpirun.openmpi hostname | {COUNT}
srun --mpi=pmix hostname | {COUNT}
srun ./program | cut -d' ' -f2 | {COUNT}
""",
    )
    assert out.splitlines() == ["n[1-3] 2(x2),4 2(x2),4", *["2 n1 2 n2 4 n3"] * 3, "8 28"]
    assert ana.shell(f"sacct -nXP -o alloccpus,nnodes -j {job}").out == "8|3\n"


def test_exclusive_job_gets_the_cores_of_each_node(ana: User) -> None:
    _, out = run_batch_job(
        ana,
        f"""#SBATCH -N3 --exclusive
echo $SLURM_JOB_CPUS_PER_NODE
srun -l printenv SLURM_CPUS_ON_NODE | sort | xargs
mpirun.openmpi --bind-to none hostname | {COUNT}
srun -n8 hostname | {COUNT}
srun -n1 -c3 hostname
""",
    )
    assert out.splitlines() == ["2(x2),4", "0: 2 1: 2 2: 4", *["2 n1 2 n2 4 n3"] * 2, "n3"]


MPI_ARRAY = f"""#!/bin/bash -e
#SBATCH --array=1-2 -N2 -n4 --mem-per-cpu=200M
srun ./program >ranks.$SLURM_JOB_ID
echo $SLURM_ARRAY_TASK_ID: $(srun hostname | {COUNT}), $(cut -d' ' -f2 ranks.$SLURM_JOB_ID | {COUNT}) >>layouts
[ $SLURM_ARRAY_TASK_ID = 1 ] || [ "$SLURM_RESTART_COUNT" ] || srun sleep 600
"""


def test_array_of_mpi_jobs_is_requeued_into_another_layout(ana: User) -> None:
    subprocess.run(["mpicc.openmpi", "-o", ana.home / "program", ana.write("program.c", MPI)], check=True)
    ana.write("job.sh", MPI_ARRAY)
    layouts = ana.write("layouts", "")
    try:
        ana.shell("for n in 1 2; do sbatch -J other -w n$n -c$n --mem=50M --wrap 'sleep 600'; done")
        eventually("three cores are taken", lambda: ana.shell("squeue -h -n other -o %t").out == "R\nR\n")
        job = int(ana.shell("sbatch --parsable job.sh").out)
        eventually("both elements have run the program", lambda: layouts.read_text().count("\n") == 2)
        ana.fofoca.ok("lab", "kill", "n3", "--host")
        ana.shell("scancel -n other")
        eventually("both complete", lambda: ana.shell(f"sacct -nXP -o state -j {job}").out == "COMPLETED\n" * 2)
    finally:
        ana.shell("scancel --me")
        ana.fofoca("lab", "start", "n3")
    assert layouts.read_text().splitlines() == ["1: 1 n1 3 n3, 4 6", "2: 1 n1 3 n3, 4 6", "2: 2 n1 2 n2, 4 6"]
    attempts = ana.shell(f"sacct -nXPD -o state,alloccpus,nodelist -j {job}_2").out.split()
    assert attempts == ["NODE_FAIL|4|n[1,3]", "COMPLETED|4|n[1-2]"]
