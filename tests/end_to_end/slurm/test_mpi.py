"""srun starts programs of real MPI libraries on two nodes, without their launchers."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.slurm.accounts import User
from tests.end_to_end.slurm.batch_jobs import run_batch_job
from tests.fofoca_cli.slurm.launcher import MPI_SOURCE
from tests.waiting import eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.lxc,
    pytest.mark.skipif(not shutil.which("mpicc.openmpi"), reason="needs Open MPI; run `tools/prepare-host test`"),
]

STOPS = ("scancel", "scontrol requeuehold")
"""Like a preemption, a requeue stops only the script's node at first."""
SPAWNING = """
#include <mpi.h>
#include <stdio.h>
int main(int count, char **arguments) {
    MPI_Comm other;
    MPI_Init(&count, &arguments);
    MPI_Comm_get_parent(&other);
    if (other == MPI_COMM_NULL) {
        MPI_Comm_spawn("./spawning", MPI_ARGV_NULL, 1, MPI_INFO_NULL, 0, MPI_COMM_WORLD, &other, MPI_ERRCODES_IGNORE);
    } else {
        puts("spawned");
    }
    return MPI_Finalize();
}
"""
FOUR_RANKS = [f"{rank} of 4, 2 here, sum 6" for rank in range(4)]


@pytest.fixture(autouse=True)
def program(ana: User) -> None:
    subprocess.run(["mpicc.openmpi", "-o", ana.home / "ranks", MPI_SOURCE], check=True)


@pytest.fixture
def no_server_on_n2(ana: User) -> Iterator[None]:
    server = Path(f"/run/fofoca-lab-{ana.fofoca.lab}.users/n2/bin/fofoca-pmi")
    hidden = server.rename(server.with_name("hidden"))
    yield
    hidden.rename(server)


def test_wrapped_programs_form_one_communicator_without_a_launcher(ana: User) -> None:
    ana.write("programs.conf", "0 ./ranks\n* env ./ranks\n")
    ana.write("mpirun", "#!/bin/sh\nexit 1\n", 0o755)
    script = "PATH=$PWD:$PATH srun -m cyclic --multi-prog programs.conf | sort; srun ls -A /tmp"
    assert run_batch_job(ana, f"#SBATCH -N2 -n4 --mem=300M\n{script}")[1].splitlines() == FOUR_RANKS


def test_workflow_step_forms_one_communicator_or_fails(ana: User) -> None:
    ana.write("mpi.sh", "#!/bin/sh\n#SBATCH -N2 -n4 --mem=300M\nsrun ./ranks | sort > ranks.txt\n")
    ana.write("flow.toml", '[jobs.a]\nscript = "mpi.sh"\n[jobs.b]\nneeds = "a"\nnodes = 2\ncommand = "srun touch ran"')
    result = ana("submit", "--wait", "--file", "flow.toml")
    assert (ana.home / "ranks.txt").read_text().splitlines() == FOUR_RANKS
    assert (result.code, (ana.home / "ran").exists()) == (1, False)
    assert 'set script = "job.sh" in the workflow' in result.err


def test_step_from_outside_its_job_forms_one_communicator(ana: User) -> None:
    assert ana.shell("srun -N2 -n4 --mem=300M ./ranks | sort").out.splitlines() == FOUR_RANKS


def test_components_form_one_communicator(ana: User) -> None:
    script = "#SBATCH -n2 -N1 --mem=300M\n#SBATCH hetjob\n#SBATCH -n2 -N1 --mem=300M\nsrun ./ranks : ./ranks | sort"
    assert run_batch_job(ana, script)[1].splitlines() == FOUR_RANKS


def test_component_without_mpi_needs_the_type_none(ana: User) -> None:
    components = "#SBATCH -n1 --mem=100M\n#SBATCH hetjob\n#SBATCH -n2 -N1 --mem=300M"
    step = "srun --mpi=none true : --mpi=pmix ./ranks | sort; srun true : ./ranks; echo code $?"
    _, out = run_batch_job(ana, f"{components}\n{step}")
    assert out.splitlines()[:2] == ["0 of 2, 2 here, sum 1", "1 of 2, 2 here, sum 1"]
    assert "Pass --mpi=none" in out
    assert out.endswith("code 1\n")


def test_mpi4py_fetches_the_addresses_of_other_nodes_on_demand(ana: User) -> None:
    ana.write("sum.py", "from mpi4py import MPI\nassert MPI.COMM_WORLD.allreduce(1) == 2\n")
    settings = "OMPI_MCA_pmix_base_async_modex=1 OMPI_MCA_pmix_base_collect_data=0"
    assert ana.shell(f"{settings} srun -N2 --mem=300M /usr/bin/python3 sum.py").code == 0


def run_spawning(ana: User, command: str) -> str:
    subprocess.run(["mpicc.openmpi", "-o", ana.home / "spawning", ana.write("spawning.c", SPAWNING)], check=True)
    return run_batch_job(ana, f"#SBATCH -N1 -n2 --mem=300M\nexport OMPI_MCA_rmaps_base_oversubscribe=1\n{command}")[1]


def test_program_that_spawns_processes_fails_with_advice_that_works(ana: User) -> None:
    out = run_spawning(ana, "srun ./spawning; echo code $?; SRUN_USE_MPIRUN=1 srun --mpi=pmix ./spawning")
    assert "Set SRUN_USE_MPIRUN=1 and pass --mpi=pmix" in out
    assert out.endswith("code 1\nspawned\n")


def test_abort_stops_the_ranks_of_all_nodes(ana: User) -> None:
    assert ana.shell("srun -N2 -n4 --mem=300M ./ranks abort").code == 7


def test_partition_sets_the_default_type(ana: User) -> None:
    ana.fofoca.ok("settings", "set", "partition/parallel", "mpi=pmix")
    try:
        out = ana.shell("srun -p parallel -N2 -n4 --mem=300M env ./ranks | sort").out
        assert ana.shell("srun -p parallel --image busybox --mem=64M echo plain").out == "plain\n"
    finally:
        ana.fofoca.ok("settings", "remove", "partition/parallel")
    assert out.splitlines() == FOUR_RANKS


def assert_ranks_save(ana: User, options: str, command: str, stop: str = "scancel") -> None:
    output = ana.write("saving.out", "")
    job = ana.shell(f"sbatch --parsable -o saving.out --open-mode=append {options} --wrap '{command}'").out.strip()
    eventually("all ranks run", lambda: output.read_text().count("sum 6") == 4)
    try:
        assert ana.shell(f"{stop} {job}").code == 0
        eventually("all ranks have saved their state", lambda: output.read_text().count("saved") == 4)
    finally:
        ana.shell(f"scancel {job}")
    assert output.read_text().count("saved after 1 signal") == 4, output.read_text()


@pytest.mark.parametrize("stop", STOPS)
def test_ranks_get_one_signal_and_their_grace_period(ana: User, stop: str) -> None:
    assert_ranks_save(ana, "-N2 -n4 --mem=300M", "srun ./ranks save", stop)


def test_rank_that_dies_of_the_stop_signal_does_not_shorten_the_grace_period_of_others(ana: User) -> None:
    output = ana.write("saving.out", "")
    ana.write("task.sh", '#!/bin/sh\n[ "$SLURM_PROCID" = 1 ] && exec ./ranks save quit\nexec ./ranks wait\n', 0o755)
    job = ana.shell("sbatch --parsable -o saving.out -N2 --mem=300M --wrap 'srun --mpi=pmix ./task.sh'").out.strip()
    eventually("both ranks run", lambda: output.read_text().count("sum 1") == 2)
    try:
        assert ana.shell(f"scontrol requeuehold {job}").code == 0
        eventually("rank 1 has saved its state", lambda: "saved after 1 signal" in output.read_text())
    finally:
        ana.shell(f"scancel {job}")


def test_components_get_one_signal_and_their_grace_period(ana: User) -> None:
    component = "-N1 -n2 --mem=300M"
    assert_ranks_save(ana, f"{component} : {component}", "srun ./ranks save : ./ranks save")


@pytest.mark.usefixtures("no_server_on_n2")
@pytest.mark.parametrize("stop", STOPS)
def test_ranks_of_the_launcher_get_one_signal_and_their_grace_period(ana: User, stop: str) -> None:
    assert_ranks_save(ana, "-N2 -n4 -w n[1-2] --mem=300M", "srun --mpi=pmix ./ranks save", stop)


@pytest.mark.usefixtures("no_server_on_n2")
def test_default_type_needs_no_launcher(ana: User) -> None:
    script = "SLURM_MPI_TYPE=pmix PATH=/none /run/fofoca/bin/srun /bin/echo plain"
    assert run_batch_job(ana, f"#SBATCH -N2 -w n[1-2] --mem=300M\n{script}")[1] == "plain\n" * 2


@pytest.mark.usefixtures("no_server_on_n2")
def test_only_mpi_programs_fail_without_a_server_and_a_type(ana: User) -> None:
    _, out = run_batch_job(ana, "#SBATCH -N2 -w n[1-2] --mem=300M\nsrun echo plain; srun ./ranks; echo code $?")
    assert out.startswith("plain\nplain\nsrun: error")
    assert "this step has no PMI server" in out
    assert out.endswith("code 1\n")


@pytest.mark.usefixtures("no_server_on_n2")
def test_launcher_reports_the_distribution_that_it_ignores(ana: User) -> None:
    _, out = run_batch_job(ana, "#SBATCH -N2 -n4 -w n[1-2] --mem=300M\nsrun --mpi=pmix -m cyclic ./ranks | sort")
    warning, *ranks = out.splitlines()
    assert "--distribution=cyclic is ignored" in warning
    assert ranks == FOUR_RANKS


@pytest.mark.parametrize("options", ["", "-e shared.err"])
def test_ranks_of_the_launcher_do_not_open_a_shared_output_file(ana: User, options: str) -> None:
    check = "ls -l /proc/[0-9]*/fd/ 2>/dev/null | grep -q '/shared\\.' && touch writer-$SLURMD_NODENAME"
    ana.write("writes.sh", f"#!/bin/sh\n./ranks; echo error >&2; {check}; true\n", 0o755)
    ana.shell("rm -f shared.* writer-*")
    step = f"SRUN_USE_MPIRUN=1 srun --mpi=pmix -o shared.out {options} ./writes.sh"

    assert run_batch_job(ana, f"#SBATCH -N2 -n4 -w n[1-2] --mem=300M\n{step}")[1] == ""

    assert [path.name for path in ana.home.glob("writer-*")] == ["writer-n1"]
    files = {path.name: sorted(path.read_text().splitlines()) for path in ana.home.glob("shared.*")}
    errors = ["error"] * 4
    separate = {"shared.out": FOUR_RANKS, "shared.err": errors}
    assert files == (separate if options else {"shared.out": sorted([*FOUR_RANKS, *errors])})
