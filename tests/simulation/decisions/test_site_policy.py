"""An imported Slurm site's rules hold for local accounts, and its reports count what their jobs held."""

import re

from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.waiting import eventually

SLURM_CONF = """\
NodeName=n[1-3] CPUs=2
AccountingStorageEnforce=safe
DefMemPerCPU=150
PartitionName=main Nodes=n[1-3] Default=YES
PartitionName=staff Nodes=n1 AllowGroups=ben
"""
ASSOCIATIONS = """\
Cluster - 'site'
Parent - 'root'
Account - 'one'
Account - 'two'
Parent - 'one'
User - 'ana':Coordinator='one'
Parent - 'two'
User - 'ana'
"""
SBATCH = "sbatch --parsable --wrap true"


def start_site(shell: Shell) -> Shell:
    """Start a cluster, import the site, and return the shell of its user ana."""
    shell.start_cluster([HostSpec(cpus=2)] * 3, ha=True)
    (shell.home / "slurm.conf").write_text(SLURM_CONF)
    (shell.home / "site.cfg").write_text(ASSOCIATIONS)
    command = "fofoca slurm import slurm.conf --sacctmgr-dump site.cfg"
    assert "would be changed" in shell.output(f"{command} --plan")
    assert shell.ok("settings", "show", "--json").json == []
    command += " --accept-risk slurm-differences"
    shell.output(command)
    assert shell.output(command).startswith("0 of ")
    return shell.login("ana")


@with_shell
def test_imported_site_admits_only_its_members(shell: Shell) -> None:
    ben = shell.login("ben")
    ana = start_site(shell)
    submit = f"{SBATCH} --hold"
    assert "requires an account" in ben.run(submit).err
    assert ana.run("sacctmgr -i add user ben account=two").code == 1
    assert ana.run("sacctmgr -i add user ben account=one").code == 0
    assert ana.run("sacctmgr -i modify user ben set MaxWall=9-0").code == 1
    assert [user.run(f"{submit} -p staff").code for user in (ana, ben)] == [1, 0]
    job = ana.output(f"{submit} -c2")
    assert ana.run(f"scontrol update JobId={job} Partition=staff").code == 1
    ana.output(f"scontrol update JobId={job} Account=two")
    assert ana.output(f"squeue -h -j {job} -o '%a %m'") == "two 150M"  # Slurm shows the amount per core.
    assert "mem=300M" in ana.output(f"sacct -nXP -j {job} -o reqtres")
    eventually("the change is logged", lambda: "policy/default" in shell.output("sacctmgr -nP show transactions"))
    shell.ok("settings", "set", "policy/default", "stop_grace_max=10s")
    assert re.search("KillWait *= 10 sec", ana.output("scontrol show config"))


@with_shell
def test_changes_of_existing_work_follow_the_policy_and_report_warnings(shell: Shell) -> None:
    ana = start_site(shell)
    job = ana.output(f"{SBATCH} --hold -t1")
    shell.ok("settings", "set", "policy/default", "bursting=true", "services=everyone")
    bursting = ana.output("fofoca submit --image busybox --time 1m --cpu 100m --limit-cpu 1 -- exit 0")
    ana.output("fofoca service deploy web -d --image busybox --replicas 0 -- idle")
    ana.ok("job", "wait", bursting)
    shell.ok("settings", "set", "policy/default", "bursting=false")
    assert "lowered to the request" in ana("job", "rerun", bursting).err
    assert "Deploy or submit it again" in ana.run("fofoca service scale web 1 -d").err
    shell.ok("settings", "set", "user/ana", "job_time_max=10m")
    shell.ok("settings", "set", "policy/default", "services=operators")
    warnings = ana.ok("job", "update", job, "--limit-memory", "1G", "--time", "5h").err
    assert "lowered to the request" in warnings
    assert "10m per job" in warnings
    assert "waits until the cluster changes" in ana("job", "update", job, "--cpu", 999).err
    assert "Only operators can run services" in ana.run("fofoca service scale web 1 -d").err


@with_shell
def test_service_cannot_move_into_a_qos_with_a_maximum_time(shell: Shell) -> None:
    ana = start_site(shell)
    shell.ok("settings", "set", "qos/short", "job_time_max=1m")
    shell.ok("settings", "set", "account/one", "qos=normal,short")
    job = ana.output("fofoca submit --image busybox --kind service --account one --hold -- idle")
    assert "it has no end" in ana("job", "update", job, "--qos", "short").err


@with_shell
def test_only_an_operator_suspends_a_job_and_that_stops_its_clock(shell: Shell) -> None:
    ana = start_site(shell)
    job = int(ana.output(f"{SBATCH} -t9"))
    shell.wait_for_task(job, "running")
    assert ana.run(f"scontrol suspend {job}").code == 1
    assert ana.run(f"scontrol update JobId={job} NumCPUs=2").code == 1
    shell.ok("update", job, "--time", "10s")
    shell.output(f"scontrol suspend {job}")
    assert "Only an operator can resume" in ana.run(f"scontrol resume {job}").err
    shell.advance(30)
    shell.output(f"scontrol resume {job}")
    shell.advance(1)
    shell.finish(job)
    shell.ok("wait", job)
    state, elapsed, suspended = ana.output(f"sacct -nXP -j {job} -o state,elapsed,suspended").split("|")
    assert state == "COMPLETED"
    assert elapsed < "00:00:10" < suspended
    (usage,) = ana.ok("usage", "--by", "job", "--json").json
    assert usage["core_ms"] < 10_000


@with_shell
def test_node_that_is_set_down_loses_its_jobs(shell: Shell) -> None:
    ana = start_site(shell)
    shell.ok("settings", "set", "partition/main", "requeue=false")
    jobs = ",".join(ana.output(f"{SBATCH} -w n2 {option}") for option in ("--requeue", ""))
    eventually("both jobs run", lambda: "Jobs running:   2" in ana.output("sdiag"))
    shell.output("scontrol update NodeName=n2 State=DOWN Reason=psu")
    eventually("the jobs stop", lambda: ana.output(f"sacct -nXP -j {jobs} -o state") == "PENDING\nNODE_FAIL")
    eventually("the node is down", lambda: ana.output("sinfo -h -n n2 -p main -o '%T %E'") == "down psu")
    eventually("the outage is logged", lambda: "|Unknown|DOWN|psu|" in shell.output("sacctmgr -nP show event"))
    shell.output("scontrol update NodeName=n2 State=RESUME")
    eventually("the outage ends", lambda: "|Unknown|DOWN|psu|" not in shell.output("sacctmgr -nP show event"))


@with_shell
def test_operator_extends_time_limit_of_running_job_on_all_nodes(shell: Shell) -> None:
    ana = start_site(shell)
    job = int(ana.output(f"{SBATCH} -N2 -t 0:12"))
    shell.advance(5)
    shell.at("n2").output(f"scontrol update JobId={job} TimeLimit=+30")
    assert ana.output(f"squeue -h -j {job} -o %l") == "30:12"
    assert "Only operators can extend the time limit of a running job" in ana("update", job, "--time", "1h").err
    shell.advance(30)
    assert [run.spec.time_limit_s for run in shell.running(job)] == [1812, 1812]
    shell.finish(job)
    ana.ok("wait", job)


@with_shell
def test_draining_node_is_listed_with_reason(shell: Shell) -> None:
    shell.start_cluster([HostSpec()] * 2)
    ana = shell.login("ana")
    job = int(ana.output(f"{SBATCH} -w n2"))
    shell.wait_for_task(job, "running")
    shell.output("scontrol update node=n2 state=drain 'reason=bad disk'")
    eventually("the node drains", lambda: ana.output("sinfo -h -t drain -o '%N %T'") == "n2 draining")
    assert ana.output("sinfo -hR -o '%N %E'") == "n2 bad disk"
    ana.output(f"scancel {job}")
    eventually("the node is empty", lambda: ana.output("sinfo -h -t drain -o '%N %T'") == "n2 drained")
    assert ana.output("sinfo -hR -o '%N %E'") == "n2 bad disk"
    shell.output("scontrol update node=n2 state=resume")
    eventually("the node accepts jobs", lambda: not ana.output("sinfo -hR"))


@with_shell
def test_elements_that_never_started_can_be_selected(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    ana = shell.login("ana")
    job = ana.output(f"{SBATCH} -H -a 1-6")
    assert ana.output(f"squeue -h -r -o %i -j {job}_2,{job}_4").split() == [f"{job}_2", f"{job}_4"]
    report = f"sacct -nXP -o jobid,state -j {job}_3"
    assert ana.output(report) == f"{job}_3|PENDING"
    ana.output(f"scancel {job}")
    assert ana.output(report).startswith(f"{job}_3|CANCELLED")
