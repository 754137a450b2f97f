"""An imported site's rules hold for real users, and its reports count what their jobs held."""

from __future__ import annotations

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
        ana.fofoca.ok(*command)
        assert ana.fofoca.ok(*command).out.startswith("0 of ")
        yield
    finally:
        operator(ana, f"scancel -u {ana.name},{ben.name}")
        for each in reversed(ana.fofoca.ok("settings", "show", "--json").json):
            if each not in before:
                ana.fofoca.ok("settings", "remove", f"{each['kind']}/{each['name']}")


@pytest.mark.usefixtures("site")
def test_imported_site_admits_only_its_members(ana: User, ben: User) -> None:
    submit = "sbatch --parsable --hold -o /dev/null --wrap true"
    assert "requires an account" in ben.shell(submit).err
    assert ana.shell(f"sacctmgr -i add user {ben.name} account=two").code == 1
    assert ana.shell(f"sacctmgr -i add user {ben.name} account=one").code == 0
    assert ana.shell(f"sacctmgr -i modify user {ben.name} set MaxWall=9-0").code == 1
    assert [each.shell(f"{submit} -p staff").code for each in (ana, ben)] == [1, 0]
    job = ana.shell(f"{submit} -c2").out.strip()
    assert ana.shell(f"scontrol update JobId={job} Partition=staff").code == 1
    assert ana.shell(f"scontrol update JobId={job} Account=two; squeue -h -j {job} -o '%a %m'").out == "two 300M\n"
    assert "policy/default" in operator(ana, "sacctmgr -nP show transactions").out
    ana.fofoca.ok("settings", "set", "policy/default", "stop_grace_max=10s")
    assert "= 10 sec" in ana.shell("scontrol show config | grep KillWait").out


@pytest.mark.usefixtures("site")
def test_changes_of_existing_work_follow_the_policy_and_report_warnings(ana: User) -> None:
    job = ana.shell("sbatch --parsable --hold -t1 -o /dev/null --wrap true").out.strip()
    ana.fofoca.ok("settings", "set", "policy/default", "bursting=true", "services=everyone")
    bursting = ana.shell("fofoca submit --image busybox --time 1m --cpu 100m --limit-cpu 1 -- true").out.strip()
    assert ana.shell("fofoca service deploy web -d --image busybox --replicas 0 -- sleep 60").code == 0
    try:
        assert ana.shell(f"fofoca job wait {bursting}").code == 0
        ana.fofoca.ok("settings", "set", "policy/default", "bursting=false")
        assert "lowered to the request" in ana.shell(f"fofoca job rerun {bursting}").err
        assert "Deploy or submit it again" in ana.shell("fofoca service scale web 1 -d").err
        ana.fofoca.ok("settings", "set", f"user/{ana.name}", "job_time_max=10m")
        ana.fofoca.ok("settings", "set", "policy/default", "services=operators")
        updated = ana.shell(f"fofoca job update {job} --limit-memory 1G --time 5h")
        assert (updated.code, "lowered to the request" in updated.err, "10m per job" in updated.err) == (0, True, True)
        assert "will stay pending" in ana.shell(f"fofoca job update {job} --cpu 999").err
        assert "Only operators can run services" in ana.shell("fofoca service scale web 1 -d").err
    finally:
        ana.shell("fofoca service rm web")


@pytest.mark.usefixtures("site")
def test_service_cannot_move_into_a_qos_with_a_maximum_time(ana: User) -> None:
    ana.fofoca.ok("settings", "set", "qos/short", "job_time_max=1m")
    ana.fofoca.ok("settings", "set", "account/one", "qos=normal,short")
    job = ana.shell("fofoca submit --image busybox --kind service --account one --hold -- sleep 60").out.strip()
    assert "it has no end" in ana.shell(f"fofoca job update {job} --qos short").err


@pytest.mark.usefixtures("site")
def test_only_an_operator_suspends_a_job_and_that_stops_its_clock(ana: User) -> None:
    def start_job() -> str:
        submit = "sbatch --parsable -t9 -o /dev/null --wrap 'until [ -e resumed ]; do sleep 0.1; done'"
        job = ana.shell(submit).out.strip()
        eventually("it runs", lambda: ana.shell(f"squeue -h -j {job} -o %T").out == "RUNNING\n")
        return job

    # The refusals use a separate job, so that slow commands do not use up the time limit below.
    other = start_job()
    assert ana.shell(f"scontrol suspend {other}").code == 1
    assert ana.shell(f"scontrol update JobId={other} NumCPUs=2").code == 1
    job = start_job()
    ana.fofoca.ok("update", job, "--time", "10s")
    assert operator(ana, f"scontrol suspend {job}").code == 0
    assert "Only an operator can resume" in ana.shell(f"scontrol resume {job}").err
    ana.write("resumed", "")
    time.sleep(11)
    assert operator(ana, f"scontrol resume {job}").code == 0
    ana.fofoca.ok("wait", job)
    state, elapsed, suspended = ana.shell(f"sacct -nXP -j {job} -o state,elapsed,suspended").out.strip().split("|")
    assert (state, elapsed < "00:00:10" < suspended) == ("COMPLETED", True)
    (usage,) = (each for each in ana("usage", "--by", "job", "--json").json if each["job"] == int(job))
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


@pytest.mark.usefixtures("site")
def test_node_that_is_set_down_loses_its_jobs(ana: User) -> None:
    ana.fofoca.ok("settings", "set", "partition/main", "requeue=false")
    submit = "sbatch --parsable -w n2 -o /dev/null --wrap 'sleep 600'"
    jobs = ",".join(ana.shell(f"{submit} {option}").out.strip() for option in ("--requeue", ""))
    eventually("both jobs run", lambda: "Jobs running:   2" in ana.shell("sdiag").out)
    try:
        assert operator(ana, "scontrol update NodeName=n2 State=DOWN Reason=psu").code == 0
        eventually(
            "the jobs are stopped",
            lambda: ana.shell(f"sacct -nXP -j {jobs} -o state").out.split() == ["PENDING", "NODE_FAIL"],
        )
        eventually("the node is down", lambda: ana.shell("sinfo -h -n n2 -p main -o '%T %E'").out == "down psu\n")
        assert "|Unknown|DOWN|psu|" in operator(ana, "sacctmgr -nP show event").out
    finally:
        operator(ana, "scontrol update NodeName=n2 State=RESUME")
    eventually("the outage ends", lambda: "|Unknown|DOWN|psu|" not in operator(ana, "sacctmgr -nP show event").out)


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
