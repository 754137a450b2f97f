"""The layouts that parallel jobs get through sbatch, `fofoca submit` and the Python client."""

import csv

from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell


def start(shell: Shell) -> Shell:
    """Start nodes with 6, 4 and 4 free cores and with 4, 2 and 0 GPUs. Return the shell of a regular user."""
    gpus = [{"resources": {"extra": {"gpu": count}}} for count in "42"]
    shell.start_cluster([HostSpec(8, 32 << 30, gpus[0]), HostSpec(4, 32 << 30, gpus[1]), HostSpec(4, 32 << 30)])
    ana = shell.login("ana")
    ana.output("sbatch -w n1 -c2 --wrap true")
    shell.advance(2)
    return ana


def outcome(user: Shell, options: str) -> str:
    """Return the nodes, cores, memory and GPUs that a job gets at once, or else its state."""
    submitted = user.run(f"sbatch --parsable {options} --wrap true")
    if submitted.code:
        return "refused"
    job = int(submitted.out)
    user.advance(2)
    state, tres = user.output(f"sacct -nXP -o state,alloctres -j {job}").split("|")
    user.output(f"scancel {job}")
    user.advance(2)
    if state != "RUNNING":
        return state
    amounts = dict(pair.split("=") for pair in tres.split(","))
    return " ".join(amounts[name] for name in ("node", "cpu", "mem", "gres/gpu") if name in amounts)


@with_shell
def test_cluster_fits_requests_to_the_free_resources(shell: Shell) -> None:
    ana = start(shell)
    expected = {
        "-n8": "2 8 4G",
        "-n13 --mem=1G": "3 13 3G",
        "-n17": "refused",
        "-N2-4 --ntasks-per-node=2": "3 6 3G",
        "-N2-4 --use-min-nodes": "2 2 1G",
        "-n2 --spread-job": "2 2 1G",
        "-w n2,n3": "2 2 1G",
        "-w n3 -n6": "2 6 3G",
        "-N2 -n9 --overcommit": "2 2 1G",
        "-n6 --gpus-per-task=1 --mem-per-gpu=1G": "2 6 6G 6",
        "--gpus=5 --cpus-per-gpu=2": "2 10 5G 5",
        "--gpus=4 --gpus-per-node=2": "2 2 1G 4",
        "-n10 --ntasks-per-gpu=2": "2 10 5G 5",
        "-n1 --gpus-per-socket=2 --sockets-per-node=2": "1 1 512M 4",
        "--array=7 -n10": "2 10 5G",
    }
    assert {options: outcome(ana, options) for options in expected} == expected
    shell.ok("node", "cordon", "n3")
    assert outcome(ana, "-n14") == "PENDING"


@with_shell
def test_script_with_equal_nodes_gets_all_listed_nodes(shell: Shell) -> None:
    ana = start(shell)
    (script := ana.home / "job.sh").write_text("#!/bin/sh\n#SBATCH -w n2,n3 -n4\ntrue\n")
    job = int(ana.output(f"fofoca submit --memory 1G {script}"))
    shell.advance(2)
    assert ana.output(f"squeue -h -o %N,%C -j {job}") == "n[2-3],4"
    assert "flexible" not in shell.job(job)["asked"]


@with_shell
def test_scripts_and_clients_of_release_0_10_can_still_name_the_setting(shell: Shell) -> None:
    start(shell)
    shell.ok("settings", "set", "policy/default", "slurm_compatible=true")
    assert "always follow Slurm" in shell("settings", "set", "policy/default", "slurm_compatible=false").err
    gang = {"nodes_max": 8, "tasks": 8, "per_task": {"cpu_milli": 1000}, "range_is_optional": True}
    job = shell.api().submit_job({"argv": ["sleep", "600"], "image": "busybox", "gang": gang}).json()["id"]
    assert len(shell.wait_for_task(job, "running")["layout"]) == 2


@with_shell
def test_waiting_job_can_be_resized(shell: Shell) -> None:
    ana = start(shell)
    changes = {"NumTasks=10": "2|10|5G", "NumNodes=3": "3|4|2G", "MinMemoryCPU=1024": "1|4|4G"}
    changes |= {"MinMemoryNode=1024": "1|4|1G", "NumCPUs=8": "2|8|2G"}
    for change, expected in changes.items():
        job = int(ana.output("sbatch --parsable -H -n4 --wrap true"))
        ana.output(f"scontrol update JobId={job} {change}")
        ana.output(f"scontrol release {job}")
        layout = shell.wait_for_task(job, "running")["layout"]
        cores = sum(share["cpu_milli"] for share in layout) // 1000
        memory_gb = sum(share["memory_bytes"] for share in layout) >> 30
        assert f"{len(layout)}|{cores}|{memory_gb}G" == expected, change
        ana.output(f"scancel {job}")
        shell.advance(2)


@with_shell
def test_native_clients_request_totals(shell: Shell) -> None:
    start(shell)
    job = int(shell.output("fofoca submit --total-tasks 10 --max-nodes 3 --array 5 -- sleep 600"))
    shell.advance(3)
    shown = shell.output(f"fofoca job show {job}")
    assert "It requests 10 tasks on 1 to 3 nodes" in shown
    assert "6 tasks on n1 (6 cores" in shown
    assert shell.api().post(f"/v1/jobs/{job}/signal", {"signal": "CONT"}).json()["tasks"] == 10
    shell.ok("job", "cancel", job)

    with shell.client() as client:
        job = client.submit(["sleep", "600"], image="busybox", total_gpus=6, max_nodes=2, cpu_per_gpu=1.5).id
    layout = shell.wait_for_task(job, "running")["layout"]
    assert {share["node"]: share["cpu_milli"] for share in layout} == {"n1": 6000, "n2": 3000}


@with_shell
def test_reports_use_the_layout(shell: Shell) -> None:
    ana = start(shell)
    job = int(ana.output("sbatch --parsable -H -a0 -n6 -G6 --wrap true"))
    assert "multiple of 6" in ana.run(f"scontrol update JobId={job} NumCPUs=8").err
    ana.output(f"scontrol release {job}")
    layout = shell.wait_for_task(job, "running")["layout"]
    assert [(share["tasks"], share["extra"]["gpu"]) for share in layout] == [(4, 4), (2, 2)]
    shell.advance(10)
    shell.finish(job)
    shell.advance(3)
    assert "of 2.00 GB per node" in ana.output(f"seff {job}_0")
    rows = csv.DictReader(shell.output("fofoca job history").splitlines())
    assert [row["processors"] for row in rows] == ["6", "6"]

    job = int(shell.output("fofoca submit --total-tasks 10 --max-nodes 3 -- sleep 600"))
    shell.advance(3)
    shell.ok("job", "update", job, "--memory", "300M")
    assert "mem=3000M" in shell.output(f"sacct -nXP -o alloctres -j {job}")


@with_shell
def test_exclusive_job_takes_the_nodes_that_its_limit_allows(shell: Shell) -> None:
    shell.start_cluster([HostSpec(4), HostSpec(8), HostSpec(6, config={"resources": {"extra": {"gpu": "3"}}})])
    shell.ok("settings", "set", "user/ana", "resources_max=cpu=10")
    ana = shell.login("ana")
    assert outcome(ana, "-n9 --exclusive --mem=1G") == "2 10 2G 3"
    assert outcome(ana, "-n11 --exclusive --mem=1G") == "PENDING"
    shell.ok("settings", "set", "partition/two", "job_resources_max=nodes=2")
    assert "3 nodes" in shell.login("bob").run("sbatch -p two -n18 --wrap true").err


@with_shell
def test_preemption_uses_all_nodes_of_its_first_victim(shell: Shell) -> None:
    shell.start_cluster([HostSpec(4), HostSpec(8), HostSpec(6), HostSpec(2)])
    shell.ok("settings", "set", "partition/urgent", "tier=10")
    shell.ok("settings", "set", "preemption/default", "mode=requeue", "run_min=1s", "patience=1s")
    ana = shell.login("ana")
    ana.output("sbatch -a0-1 -N3 -n9 --no-requeue --wrap true")
    shell.advance(3)
    ana.output("sbatch -p urgent -n11 --wrap true")
    shell.advance(12)
    assert sorted(ana.output("squeue -h -o '%t %C'").splitlines()) == ["R 11", "R 9"]


@with_shell
def test_job_that_exceeds_every_switch_starts_after_its_timeout(shell: Shell) -> None:
    shell.start_cluster([HostSpec(config={"node": {"labels": {"switch": name}}}) for name in "ab"])
    ana = shell.login("ana")
    assert outcome(ana, "-N2 --switches=1") == "refused"
    for size in ("-N2", "-n5"):
        job = ana.output(f"sbatch --parsable {size} --switches=1@0:10 --wrap true")
        assert "Unschedulable" not in shell.output(f"fofoca job explain {job}")
    shell.advance(13)
    assert ana.output("squeue -h -o %t%D").split() == ["R2", "R2"]


@with_shell
def test_job_above_a_limit_reports_that_limit(shell: Shell) -> None:
    ana = start(shell)
    shell.ok("settings", "set", "partition/narrow", "job_resources_max=nodes=1")
    shell.ok("settings", "set", "user/ana", "cpu_max=12")
    shell.advance(2)
    too_wide = ana.output("sbatch --parsable -p narrow -n9 --wrap true")
    too_large = ana.output("sbatch --parsable -n13 --wrap true")
    shell.advance(2)
    assert ana.output(f"squeue -h -o %r -j {too_wide}") == "PartitionNodeLimit"
    assert "limit of partition narrow" in shell.output(f"fofoca job explain {too_wide}")
    explanation = shell.output(f"fofoca job explain {too_large}")
    assert "limit of user ana" in explanation
    assert "on 1 node" not in explanation


@with_shell
def test_job_that_cannot_run_on_one_node_spreads(shell: Shell) -> None:
    ana = start(shell)
    shell.ok("settings", "set", "partition/wide", "job_resources_min=nodes=2")
    shell.ok("settings", "set", "partition/small", "constraints=node in (n2, n3)")
    shell.advance(2)
    assert outcome(ana, "-p wide -n4") == "2 4 2G"
    for options, update, expected in (
        ("-n8", "NumTasks=9", "R 2 9"),
        ("-n8", "Partition=small", "R 2 8"),
        ("-n8 --array=0", "Partition=small", "R 2 8"),
        ("-n8 -N1", "Partition=small", "PD 1 8"),
    ):
        job = ana.output(f"sbatch --parsable --hold {options} --wrap true")
        ana.output(f"scontrol update job={job} {update}")
        ana.output(f"scontrol release {job}")
        shell.advance(2)
        assert ana.output(f"squeue -h -o '%t %D %C' -j {job}") == expected, (options, update)
        ana.output(f"scancel {job}")
        shell.advance(2)


@with_shell
def test_pending_job_shows_the_nodes_that_it_needs(shell: Shell) -> None:
    ana = start(shell)
    job = ana.output("sbatch --parsable --hold -n14 --mem=1G --wrap true")
    assert ana.output(f"squeue -h -o %D,%C,%m -j {job}") == "3,14,1G"
    for tasks, nodes in ((10, "2"), (8, "1")):
        ana.output(f"scontrol update job={job} NumTasks={tasks}")
        assert ana.output(f"squeue -h -o %D -j {job}") == nodes


@with_shell
def test_rerun_shows_the_nodes_that_its_new_memory_needs(shell: Shell) -> None:
    ana = start(shell)
    job = ana.output("sbatch --parsable --hold -n8 --mem-per-cpu=8G --wrap true")
    assert ana.output("squeue -h -t pending -o %D") != "1"
    ana.output(f"scancel {job}")
    ana.output("sbatch -N3 -n3 -c4 --wrap true")
    shell.advance(3)
    assert "is in seconds" in ana.run(f"fofoca job rerun {job} --memory 8G --time 30").err
    assert ana.output("squeue -h -t pending -o %D") == "1"
