"""The Slurm commands print what was configured, requested and recorded."""

import json
import re

import yaml

from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell

PARTITIONS = {
    "short": "Nodes=n1 Default=YES MaxTime=02:00:00 DefaultTime=00:10:00 AllowGroups=staff,lab AllowAccounts=physics "
    "AllowQos=normal MinNodes=2 MaxNodes=3 PriorityTier=4 GraceTime=20 PreemptMode=OFF State=UP "
    "TRESBillingWeights=cpu=2,mem=0.25G,gres/gpu=8",
    "other": "Nodes=n1 Default=NO DenyAccounts=physics DenyQos=normal QoS=small RootOnly=YES DefMemPerNode=300 "
    "MaxMemPerNode=900 State=DOWN",
}
PARAMETERS = (
    "AccountingStorageEnforce=associations,limits,qos DefMemPerCPU=200 MaxMemPerCPU=700 JobRequeue=0 KillWait=12 "
    "Licenses=matlab:3 PreemptType=preempt/partition_prio PreemptMode=REQUEUE PreemptExemptTime=00:05:00 "
    "PreemptParameters=send_user_signal PriorityDecayHalfLife=2-00:00:00 PriorityWeightAge=604800 "
    "PriorityWeightFairShare=5000 PropagateResourceLimits=STACK ReturnToService=2 SlurmdTimeout=120"
)


def start(shell: Shell) -> Shell:
    """Start one node, and return the shell of a regular user."""
    shell.start_cluster([HostSpec()])
    return shell.login("ana")


def sbatch(user: Shell, options: str = "") -> int:
    return int(user.output(f"sbatch --parsable {options} --wrap true"))


def shown(user: Shell, job: object) -> dict[str, str]:
    """Return the fields of the first entry of `scontrol show job`."""
    entry = user.output(f"scontrol -o show job {job}").splitlines()[0]
    return dict(re.findall(r"([^ =]+)=(\S*)", entry))


@with_shell
def test_scontrol_shows_each_imported_value(shell: Shell) -> None:
    ana = start(shell)
    partitions = [f"PartitionName={name} {fields}" for name, fields in PARTITIONS.items()]
    (shell.home / "slurm.conf").write_text("\n".join([*PARAMETERS.split(), "NodeName=n1", *partitions]))
    (shell.home / "qos.txt").write_text("Name|Priority\nsmall|0\n")
    shell.ok("slurm", "import", "slurm.conf", "--qos", "qos.txt", "--accept-risk", "slurm-differences")
    for name, fields in PARTITIONS.items():
        assert set(fields.split()) <= set(ana.output(f"scontrol show partition {name}").split())
    configuration = re.sub(" += ", "=", ana.output("scontrol show config"))
    assert set(PARAMETERS.split()) <= set(configuration.split())
    assert ana.output("sinfo -h -S R -o '%R %g %s %r'") == "other all 1-infinite yes\nshort staff,lab 2-3 no"
    assert (
        yaml.safe_load(ana.output("scontrol --yaml show partition other"))["partitions"][0]["qos"]["deny"] == "normal"
    )
    assert yaml.safe_load(ana.output("sinfo --yaml"))["nodes"][0]["name"] == "n1"


@with_shell
def test_job_shows_its_request(shell: Shell) -> None:
    ana = start(shell)
    job = sbatch(ana, "--hold --tmp=3 --ntasks-per-node=2 --mem-per-cpu=100 --time=1-0")
    assert ana.output("squeue -h -O 'mintmpdisk: ,ntpernode: ,minmemory: ,timelimit:3'") == "3M 2 100M 1-00:00:00"
    assert shown(ana, job)["MinMemoryCPU"] == "100M"
    ana.output(f"scontrol update JobId={job} MinMemoryNode=300")
    assert shown(ana, job)["MinMemoryNode"] == "300M"
    exclusive = sbatch(ana, "--exclusive")
    shell.wait_for_task(exclusive, "running")
    [document] = json.loads(ana.output(f"squeue --json -j {exclusive}"))["jobs"]
    assert document["tres_req_str"].startswith("cpu=1,")
    assert not document["tres_alloc_str"].startswith("cpu=1,")


@with_shell
def test_eligible_time_is_stored_and_selects_jobs(shell: Shell) -> None:
    ana = start(shell)
    first = sbatch(ana)
    second = sbatch(ana, f"-d afterok:{first}")
    submitted = shown(ana, second)["SubmitTime"]
    assert shown(ana, second)["EligibleTime"] == "Unknown"
    shell.advance(20)
    shell.finish(first)
    shell.wait_for_task(second, "running")
    shell.advance(5)
    shell.cluster.hosts["n1"].crash()
    shell.start_hosts("n1")
    assert submitted < shown(ana, first)["EndTime"] <= shown(ana, second)["EligibleTime"] != "Unknown"
    assert ana.output(f"sacct -nXP -o jobid -S now-1hour -E {submitted}") == str(first)
    assert ana.output(f"sacct -nXP -o jobid -E {submitted} -j {second}") == str(second)
    assert ana.output(f"sacct -nXP -o jobid -E {submitted} -j {second} -s PD") == ""


@with_shell
def test_filter_that_cannot_match_fails(shell: Shell) -> None:
    ana = start(shell)
    for command, text in (("squeue -w n9", "name n9"), ("sacct -S now -E now-1hour", "after the end time")):
        result = ana.run(command)
        assert result.code == 1
        assert text in result.err


@with_shell
def test_each_printed_id_selects_its_own_row(shell: Shell) -> None:
    ana = start(shell)
    job = sbatch(ana, "--array=0-6%1 --time=5")
    shell.wait_for_task(job, "running")
    ana.output(f"scontrol hold {job}_2")
    ana.output(f"scontrol update JobId={job}_4 TimeLimit=3")
    printed_ids = ana.output("squeue -h --partitions=all -o %i").split()
    assert f"{job}_[1,3,5-6%1]" in printed_ids
    for printed in printed_ids:
        elements = ana.output(f"squeue -hr -o %i -j {printed}")
        assert ana.output(f"sacct -nXP --array -o jobid -j {printed}") == elements
        assert len(ana.output(f"scontrol -o show job {printed}").splitlines()) == 1
    for index in range(7):
        number = shown(ana, f"{job}_{index}")["JobId"]
        assert ana.output(f"squeue -h -o %i -j {number}") == f"{job}_{index}"


@with_shell
def test_requeued_finished_job_shows_its_latest_run(shell: Shell) -> None:
    ana = start(shell)
    job = sbatch(ana)
    shell.finish(job, 1)
    shell("wait", job)
    ana.output(f"scontrol requeue incomplete {job}")
    assert ana.output("squeue -h") == ""
    ana.output(f"scontrol requeuehold State=SpecialExit {job}")
    assert shown(ana, job)["JobState"] == "SPECIAL_EXIT"
    rerun = int(ana.output("squeue -h -t SE -o %i"))
    ana.output(f"scontrol release {job}")
    shell.finish(rerun)
    shell.ok("wait", rerun)
    assert shown(ana, job)["JobState"] == "COMPLETED"


@with_shell
def test_scontrol_reads_commands_from_stdin(shell: Shell) -> None:
    result = start(shell).run("scontrol", stdin="show 'job\nupdate\nversion\n!!\ncompleting\nquit\nversion\n")
    assert (result.code, result.out) == (1, "slurm 23.11.4\n" * 2)
    assert result.err.count("error:") == 2


@with_shell
def test_commands_describe_their_options_and_fields(shell: Shell) -> None:
    ana = start(shell)
    assert "wait_job <JOB>" in ana.output("scontrol help")
    assert "LevelFS" in ana.output("sshare --helpformat").split()
    assert re.search(r"(?m)^partition += all$", ana.run("sinfo -v -p all").err)


@with_shell
def test_host_names_with_three_groups_have_the_order_of_slurm(shell: Shell) -> None:
    names = start(shell).output("scontrol show hostnames a[0-1]b[0-1]c[0-1]").split()
    assert names[:5] == ["a0b0c0", "a0b0c1", "a1b0c0", "a1b0c1", "a0b1c0"]


@with_shell
def test_array_of_multi_node_jobs_lists_the_nodes_of_each_element(shell: Shell) -> None:
    shell.start_cluster([HostSpec()] * 2)
    ana = shell.login("ana")
    job = sbatch(ana, "--array=0-1%1 -N2")
    shell.wait_for_task(job, "running")
    assert ana.output("squeue -h -o %K|%D|%C|%N") == "1%1|2|2|\n0|2|2|n[1-2]"


@with_shell
def test_squeue_forgets_a_named_job_after_min_job_age(shell: Shell) -> None:
    ana = start(shell)
    job = sbatch(ana)
    shell.finish(job, 1)
    shell.advance(200)
    assert ana.output(f"squeue -h -t all -o %T -j {job}") == "FAILED"
    assert ana.run(f"squeue -j {job}").code == 0
    shell.advance(110)
    for options in ("", "-t all"):
        result = ana.run(f"squeue {options} -j {job}")
        assert (result.code, result.err) == (1, "slurm_load_jobs error: Invalid job id specified\n")
    assert ana.output(f"squeue -h -t all -j {job},{job}") == ""


@with_shell
def test_sinfo_shows_reserved_nodes(shell: Shell) -> None:
    shell.start_cluster([HostSpec()] * 3)
    for fields in ("Nodes=n1 Users=root Flags=MAINT", "Nodes=n2 Users=ana"):
        shell.output(f"scontrol create reservation StartTime=now Duration=10 {fields}")
    assert shell.output("sinfo -h -N -o '%t %T'").splitlines() == ["maint maint", "resv reserved", "idle idle"]
    assert shell.output("sinfo -h -t maint -o %N") == "n1"
    assert "State=IDLE+RESERVED " in shell.output("scontrol show node n2")
    shell.advance(601)
    assert shell.output("sinfo -h -o %t") == "idle"


@with_shell
def test_sacct_names_the_failed_node_and_has_slurms_long_format(shell: Shell) -> None:
    shell.start_cluster([HostSpec()] * 3)
    ana = shell.login("ana")
    job = sbatch(ana, "--no-requeue -N2 -w n2,n3")
    shell.advance(5)
    shell.cluster.hosts["n3"].power_cut()
    shell.advance(400)
    assert ana.output(f"sacct -nPX -o state,failednode -j {job}") == "NODE_FAIL|n3"
    assert ana.output(f"sacct -nPX --long -j {job}").count("|") == 53
