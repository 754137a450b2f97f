"""An imported site's rules hold for real users, and its reports count what their jobs held."""

import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.command_line import CommandResult, eventually
from tests.end_to_end.slurm.accounts import User

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]


def operator(user: User, line: str) -> CommandResult:
    return user.fofoca("lab", "exec", "n1", "--", "sh", "-c", f'PATH="{user.commands}:$PATH"; {line}')


@pytest.fixture
def site(ana: User, ben: User, tmp_path: Path) -> Iterator[None]:
    (tmp_path / "slurm.conf").write_text(
        "NodeName=n[1-3] CPUs=2\nAccountingStorageEnforce=safe\nDefMemPerCPU=150\n"
        f"PartitionName=main Nodes=n[1-3] Default=YES\nPartitionName=staff Nodes=n1 AllowGroups={ben.name}\n"
    )
    (tmp_path / "site.cfg").write_text(
        "Cluster - 'site'\nParent - 'root'\nAccount - 'one'\nAccount - 'two'\n"
        f"Parent - 'one'\nUser - '{ana.name}':Coordinator='one'\nParent - 'two'\nUser - '{ana.name}'\n"
    )
    command = ("slurm", "import", tmp_path / "slurm.conf", "--sacctmgr-dump", tmp_path / "site.cfg")
    before = ana.fofoca.ok("settings", "show", "--json").json
    try:
        assert "would be changed" in ana.fofoca.ok(*command, "--plan").out
        assert ana.fofoca.ok("settings", "show", "--json").json == before
        command += ("--accept-risk", "slurm-differences")
        ana.fofoca.ok(*command)
        assert ana.fofoca.ok(*command).out.startswith("0 of ")
        yield
    finally:
        operator(ana, f"scancel -u {ana.name},{ben.name}")
        for setting in reversed(ana.fofoca.ok("settings", "show", "--json").json):
            if setting not in before:
                ana.fofoca.ok("settings", "remove", f"{setting['kind']}/{setting['name']}")


@pytest.mark.usefixtures("site")
def test_suspension_stops_the_clock_of_a_real_container(ana: User) -> None:
    def start_job() -> str:
        submit = "sbatch --parsable -t9 -o /dev/null --wrap 'until [ -e resumed ]; do sleep 0.1; done'"
        job = ana.shell(submit).out.strip()
        eventually("it runs", lambda: ana.shell(f"squeue -h -j {job} -o %T").out == "RUNNING\n")
        return job

    job = start_job()
    ana.fofoca.ok("update", job, "--time", "10s")
    assert operator(ana, f"scontrol suspend {job}").code == 0
    ana.write("resumed", "")
    time.sleep(11)  # The container's supervisor enforces the limit, on the real clock.
    assert operator(ana, f"scontrol resume {job}").code == 0
    ana.fofoca.ok("wait", job)
    state, elapsed, suspended = ana.shell(f"sacct -nXP -j {job} -o state,elapsed,suspended").out.strip().split("|")
    assert (state, elapsed < "00:00:10" < suspended) == ("COMPLETED", True)
    (usage,) = (row for row in ana("usage", "--by", "job", "--json").json if row["job"] == int(job))
    assert usage["core_ms"] < 10_000


def test_seff_and_sacct_count_every_node_of_a_script(ana: User) -> None:
    task = "test $SLURM_PROCID = 0 || head -c 150M /dev/zero | tail -n1 >/dev/null"
    job = ana.shell(f"sbatch --parsable -W -N2 --mem=600M -o /dev/null --wrap 'srun sh -c '\"'{task}'\"").out.strip()

    def peak_mb() -> float:
        return float(ana.shell(f"seff {job}").out.partition("Memory Utilized: ")[2].split()[0])

    eventually("the second node has reported", lambda: peak_mb() > 150)
    assert int(ana.shell(f"sacct -nP -j {job}.batch -o maxrss").out.strip("K\n")) > 150 << 10


@pytest.mark.usefixtures("site")
def test_script_gets_the_memory_that_it_is_charged_for(ana: User) -> None:
    limit = "cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null"
    line = f"echo $(( ($({limit}) + 500000 >> 20) / SLURM_CPUS_ON_NODE ))"
    ana.shell(f"sbatch -W -t1 --exclusive --mem-per-cpu=60M -o whole --wrap '{line}'")
    assert ana.shell("cat whole").out == "60\n"
    job = ana.shell("sbatch --parsable -H -t1 -p all --wrap true").out.strip()
    assert ana.shell(f"squeue -h -j {job} -o %m; scancel {job}").out == "150M\n"
    ana.fofoca.ok("settings", "set", "partition/small", "memory_per_node_max=70M")
    job = ana.shell("sbatch --parsable -H -t1 -p small --mem=0 --wrap true").out.strip()
    assert ana.shell(f"squeue -h -j {job} -o %m; scancel {job}").out == "70M\n"
    ana.fofoca.ok("settings", "remove", "partition/small")


def test_job_keeps_the_group_that_sg_selected(ana: User, ben: User) -> None:
    subprocess.run(["gpasswd", "--add", ana.name, ben.name], check=True)
    try:
        eventually(
            "the job has the group", lambda: ana.shell(f"sg {ben.name} -c 'srun -Q id -gn'").out.strip() == ben.name
        )
    finally:
        subprocess.run(["gpasswd", "--delete", ana.name, ben.name], check=True)
        # The agents cache accounts, and later tests must not see this group.
        eventually("the group is gone", lambda: ben.name not in ana.shell("srun -Q id -Gn").out)
