"""sacct and sstat report the usage of steps on several nodes."""

import shutil

import pytest

from tests.end_to_end.slurm.accounts import User
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]

TASK = """import os, time
held = b"x" * ((10 + 50 * int(os.environ["SLURM_NODEID"])) << 20)
while time.process_time() < 0.5:
    open("/dev/zero", "rb").read(1 << 20)
open("busy." + os.environ["SLURM_PROCID"], "w").close()
while not os.path.exists("measured"):
    time.sleep(0.1)
"""
RANK = """#include <mpi.h>
#include <time.h>
int main(void) { MPI_Init(0, 0); while (clock() < CLOCKS_PER_SEC / 2); MPI_Finalize(); }
"""


def seconds(text: str) -> float:
    minutes, rest = text.split(":")
    return int(minutes) * 60 + float(rest)


def test_usage_of_a_two_node_step_is_measured_while_it_runs_and_afterwards(ana: User) -> None:
    ana.write("task.py", TASK)
    job = int(ana.shell("sbatch --parsable -N2 -w n1,n2 --mem=300M --wrap 'srun python3 task.py'").out)
    eventually("both tasks have worked", lambda: all((ana.home / f"busy.{rank}").exists() for rank in (0, 1)))
    columns = f"-nP -o totalcpu,systemcpu,maxrss,averss,maxrssnode -j {job}.0"
    running = ana.shell(f"sstat {columns}").out
    (ana.home / "measured").touch()
    eventually("the job has finished", lambda: not ana.shell(f"squeue -h -j {job}").out)
    for row in (running, ana.shell(f"sacct {columns}").out):
        total, system, peak, mean_peak, node = row.strip().split("|")
        assert seconds(total) > 0.9
        assert 0 < seconds(system) < seconds(total)
        assert int(mean_peak.removesuffix("K")) < 60 << 10 < int(peak.removesuffix("K"))
        assert node == "n2"


def test_cpu_time_of_an_mpi_step_includes_the_ranks_of_all_nodes(ana: User) -> None:
    if shutil.which("mpicc.openmpi") is None:
        pytest.skip("no mpicc.openmpi; `tools/prepare-host test` installs it")
    ana.write("rank.c", RANK)
    submit = "mpicc.openmpi -o rank rank.c && sbatch -W --parsable -N2 -n4 --mem=300M --wrap 'srun ./rank'"
    job = int(ana.shell(submit).out)
    assert seconds(ana.shell(f"sacct -nP -o totalcpu -j {job}.0").out) > 1.9
