"""Run multi-node scripts on a lab whose nodes have two, two and four cores."""

from __future__ import annotations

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
    assert out.splitlines() == ["n[3,1-2] 4,2(x2) 4,2(x2)", *["2 n1 2 n2 4 n3"] * 3, "8 28"]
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


def test_mpi_step_reports_only_true_facts(ana: User) -> None:
    _, out = run_batch_job(
        ana,
        """#SBATCH -N2 -n4 --mem=300M
srun --mpi=pmi2 -m cyclic true
srun --mpi=pmix sh -c 'test $SLURM_PROCID != 3' 2>&1 | grep -c 'task 0'
""",
    )
    warning, count = out.splitlines()
    assert "--distribution=cyclic is ignored" in warning
    assert count == "0"
