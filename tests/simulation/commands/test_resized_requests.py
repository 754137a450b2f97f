"""A request has the same effects whether it was submitted, updated or rerun, and whatever the job's variables are."""

import random
from pathlib import Path
from typing import Any

from fofoca_cli.slurm.syntax import parse_memory
from node.config.sections import RuntimeSection
from node.containers.allocations.container_spec import OfferedResources, base_limits
from node.containers.allocations.slurm_variables import slurm_variables
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.waiting import eventually

NODE = HostSpec(cpus=4, config={"resources": {"extra": {"gpu": "2"}}})
SHAPES = ["", "-c2", "-n2", "-N2", "-N2 -n4", "--ntasks-per-node=2", "--gres=gpu:2", "-n2 --gpus-per-task=1"]
MEMORIES = ["", "--mem=800M", "--mem=10M", "--mem=0", "--mem-per-cpu=200M"]
SIZE_PREFIXES = ("SLURM_MEM_", "SLURM_CPUS_", "SLURM_NTASKS", "SLURM_GPUS_ON", "SLURM_TASKS_", "SLURM_NNODES")
MISLEADING = "SLURM_CPUS_ON_NODE=1,SLURM_MEM_PER_NODE=1,SLURM_MEM_PER_CPU=1"


def start_site(shell: Shell) -> Shell:
    shell.start_cluster([NODE] * 2)
    return shell.login("ana")


def sbatch(user: Shell, options: str) -> int:
    return int(user.output(f"sbatch --parsable -H -t 10 {options} --wrap true"))


def effects(shell: Shell, job: int) -> tuple[bool, list[Any], str]:
    """Run a job after one that occupies all nodes. Return its forecast, its containers and its charge."""
    blocker = int(shell.output("fofoca submit --image busybox --nodes 2 --exclusive --time 1h -- serve"))
    shell.advance(2)
    shell.run(f"fofoca job release {job}")
    (start,) = eventually("a forecast", lambda: shell.api().get_queue_starts(ids=str(job)).json()["jobs"])
    has_forecast = start.get("start_in_s") is not None
    shell.finish(blocker)
    shell.advance(5)
    containers = []
    for run in shell.running(job):
        allocation = run.allocation
        limits = base_limits(allocation.spec, RuntimeSection(), OfferedResources(4000, 8 << 30))
        variables = slurm_variables(allocation, next(iter(allocation.gang_nodes), "n1"), "hpc", 4)
        variables = dict(allocation.spec.env) | variables
        sizes = {name: value for name, value in variables.items() if name.startswith(SIZE_PREFIXES)}
        containers.append((allocation.spec.request, limits["memory_bytes"], limits["cpu_limit_milli"], sizes))
    assert containers, shell.output(f"fofoca job explain {job}")
    shell.finish(job, exit_code=1)
    shell.advance(3)
    return has_forecast, containers, shell.output(f"sacct -nXP -j {job} -o alloctres")


@with_shell
def test_submission_update_and_rerun_give_equal_jobs(shell: Shell, tmp_path: Path) -> None:
    ana = start_site(shell)
    rng = random.Random(1)
    for memory in MEMORIES:
        rest = f"{rng.choice(SHAPES)} {rng.choice(('', '--exclusive'))}"
        size = rng.choice(("20M", "300M", "1G"))
        expected = effects(shell, sbatch(ana, f"{rest} --mem={size}"))
        updated, controlled, original = (sbatch(ana, f"{rest} {memory}") for _ in range(3))
        ana.output(f"fofoca job update {updated} --memory {size}")
        ana.output(f"scontrol update JobId={controlled} MinMemoryNode={size}")
        effects(shell, original)
        script = tmp_path / "job.sh"
        script.write_text(f"#!/bin/sh\n#SBATCH -H -t 10 {rest} {memory}\ntrue\n")
        overridden = int(ana.output(f"fofoca submit --memory {size} {script}"))
        for job in (updated, controlled, overridden):
            assert effects(shell, job) == expected, (rest, memory, size)
        change = {"memory_bytes": parse_memory(size), "hold": True}
        (rerun,) = shell.api().rerun_job(original, change).json()["jobs"].values()
        assert effects(shell, rerun) == expected, (rest, memory, size)


@with_shell
def test_successive_updates_equal_one_submission(shell: Shell) -> None:
    ana = start_site(shell)
    per_gpu = "--cpus-per-gpu=2 --mem-per-gpu=1G"
    for before, changes, after in (
        ("-N1 -n2 --mem-per-cpu=100", "MinMemoryNode=900 NumTasks=4", "-N1 -n4 --mem=900"),
        ("-N1 -n2 --mem=1G", "MinMemoryCPU=100 NumTasks=4", "-N1 -n4 --mem-per-cpu=100"),
        ("--exclusive --mem=1G", "MinMemoryCPU=100", "--exclusive --mem-per-cpu=100"),
        ("", "Gres=gpu:2", "--gres=gpu:2"),
        ("-n2 --gpus-per-task=1", "Gres=", "-n2"),
        ("--gpus=2", "TresPerNode=gres/gpu:1", "--gres=gpu:1"),
        (f"--gres=gpu:1 {per_gpu}", "Gres=gpu:2", f"--gres=gpu:2 {per_gpu}"),
        ("--gres=gpu:1 --mem-per-gpu=1G", "Gres=gpu:2", "--gres=gpu:2 --mem-per-gpu=1G"),
        ("-N1 -n3", "NumNodes=1-2", "-N1-2 -n3"),
        ("--ntasks-per-node=2", "NumNodes=1-2", "-N1-2 --ntasks-per-node=2"),
    ):  # fmt: skip
        job = sbatch(ana, before)
        for change in changes.split():
            ana.output(f"scontrol update JobId={job} {change}")
        assert effects(shell, job) == effects(shell, sbatch(ana, after)), (before, changes)


@with_shell
def test_variables_change_no_container_charge_or_quota(shell: Shell) -> None:
    ana = start_site(shell)
    for options in ("--exclusive", "--exclusive --mem=0", "--exclusive --mem=1G", "--mem=0"):
        expected = effects(shell, sbatch(ana, options))
        assert effects(shell, sbatch(ana, f"{options} --export=ALL,{MISLEADING}")) == expected
    shell.ok("settings", "set", "user/ana", "cpu_max=1")
    command = int(ana.output("fofoca submit --image busybox --exclusive --env SLURM_CPUS_ON_NODE=1 -- serve"))
    shell.advance(5)
    assert not shell.running(command)


@with_shell
def test_script_that_needs_all_memory_has_a_forecast_within_a_core_limit(shell: Shell) -> None:
    ana = start_site(shell)
    shell.ok("settings", "set", "user/ana", "cpu_max=1")
    ana.output("sbatch -t 10 --wrap true")
    shell.advance(3)
    waiting = int(ana.output("sbatch --parsable -t 10 --mem=0 --wrap true"))
    shell.advance(10)
    ana.output(f"squeue --start -j {waiting}")
    shell.advance(10)
    assert "N/A" not in ana.output(f"squeue --start -h -j {waiting} -o %S")


@with_shell
def test_waiting_job_moves_to_other_features_nodes_and_reservations(shell: Shell) -> None:
    shell.start_cluster([HostSpec(config={"node": {"labels": {name: "true"}}}) for name in ("old", "new", "new")])
    shell.ok("settings", "set", "partition/batch", "constraints=node!=n2", "default=true")
    ana = shell.login("ana")

    def node_of(job: int) -> str:
        shell.run(f"fofoca job release {job}")
        shell.advance(5)
        return shell.output(f"squeue -h -j {job} -o %N").strip()

    job = sbatch(ana, "-C old")
    ana.output(f"scontrol update JobId={job} Features=new")
    assert node_of(job) == "n3"
    assert "running" in ana.run(f"fofoca job update {job} --gpus 1").err
    assert "waiting" in ana.run(f"fofoca job update {job} --constraint old").err
    ana.output(f"scancel {job}")
    job = sbatch(ana, "-C new -x n2")
    ana.output(f"scontrol update JobId={job} Features= ExcNodeList=n3")
    assert node_of(job) == "n1"
    ana.output(f"scancel {job}")

    shell.output("fofoca node reserve first --nodes n1 --for 1h --user ana")
    shell.output("fofoca node reserve second --nodes n3 --for 1h --user ana")
    shell.output("fofoca node reserve foreign --nodes n2 --for 1h --user ben")
    ana.output("sbatch -t 10 --reservation first --exclusive --wrap true")
    job = int(ana.output("sbatch --parsable -t 10 --reservation first --wrap true"))
    shell.advance(5)
    assert ana.run(f"fofoca job update {job} --reservation foreign").code != 0
    ana.output(f"scontrol update JobId={job} ReservationName=second")
    assert node_of(job) == "n3"


@with_shell
def test_rerun_drops_a_deadline_that_has_passed(shell: Shell) -> None:
    ana = start_site(shell)
    job = sbatch(ana, "--deadline=now+15minutes")
    effects(shell, job)
    shell.advance(600)
    rerun = ana.run(f"fofoca job rerun {job}")
    assert rerun.code == 0
    assert "no deadline" in rerun.err


def memory_limit_and_charge(shell: Shell, job: int) -> tuple[int, int]:
    _, [(_, limit_bytes, _, _)], tres = effects(shell, job)
    return limit_bytes, parse_memory(dict(item.split("=") for item in tres.strip().split(","))["mem"])


@with_shell
def test_exclusive_script_cannot_exceed_its_charge_under_a_memory_limit(shell: Shell) -> None:
    ana = start_site(shell)
    assert memory_limit_and_charge(shell, sbatch(ana, "--exclusive")) == (1 << 50, 2 << 30)
    shell.ok("settings", "set", "user/ana", "resources_max=memory=3G")
    assert memory_limit_and_charge(shell, sbatch(ana, "--exclusive")) == (2 << 30, 2 << 30)


@with_shell
def test_submitted_and_moved_jobs_stay_within_the_memory_of_their_partition(shell: Shell) -> None:
    ana = start_site(shell)
    shell.ok("settings", "set", "partition/q", "memory_per_cpu=300M")
    for maximum in ("memory_per_cpu_max=200M", "memory_per_node_max=800M", "job_resources_max=memory=800M"):
        name = maximum.partition("=")[0]
        shell.ok("settings", "set", f"partition/{name}", maximum)
        for options in ("--exclusive", "--mem=0", "--exclusive --mem=0", "--exclusive --mem-per-cpu=400M"):
            moved = sbatch(ana, f"-p q {options}")
            ana.output(f"scontrol update JobId={moved} Partition={name}")
            for job in (moved, sbatch(ana, f"-p {name} {options}")):
                limit_bytes, charged_bytes = memory_limit_and_charge(shell, job)
                assert limit_bytes >> 20 == charged_bytes >> 20 <= 800, (maximum, options, job == moved)
    returned = sbatch(ana, "-p q --mem=0")
    for name in ("memory_per_node_max", "q"):
        ana.output(f"scontrol update JobId={returned} Partition={name}")
    assert effects(shell, returned) == effects(shell, sbatch(ana, "-p q --mem=0"))


@with_shell
def test_variables_follow_updates_of_gpus_and_reservation(shell: Shell) -> None:
    ana = start_site(shell)
    shell.output("fofoca node reserve first --nodes n1 --for 1h --user ana")
    job = sbatch(ana, "--gpus=1 --mem-per-gpu=100")
    ana.output(f"fofoca job update {job} --gpus 2 --reservation first")
    ana.output(f"scontrol release {job}")
    shell.advance(5)
    (run,) = shell.running(job)
    variables = dict(run.allocation.spec.env) | slurm_variables(run.allocation, "n1", "hpc", 4)
    assert (variables.get("SLURM_GPUS"), variables.get("SLURM_JOB_RESERVATION")) == ("2", "first")


@with_shell
def test_refused_memory_update_names_the_typed_field_and_the_remedy(shell: Shell) -> None:
    ana = start_site(shell)
    shell.ok("settings", "set", "partition/p", "memory_per_cpu_max=200M", "default=true")
    job = sbatch(ana, "--mem=100M")
    for typed, remedy in (("MinMemoryNode=0", "--mem=0"), ("MinMemoryNode=800", "4 cores")):
        error = ana.run(f"scontrol update JobId={job} {typed}").err
        assert "MinMemoryNode" in error
        assert remedy in error
        assert "memory_bytes" not in error
    ana.output(f"scontrol update JobId={job} MinMemoryNode=800 NumCPUs=4")


@with_shell
def test_memory_of_an_exclusive_job_is_not_rounded_down(shell: Shell) -> None:
    shell.start_cluster([NODE] * 3)
    ana = shell.login("ana")
    job = sbatch(ana, "--exclusive -n10 --mem-per-cpu=1G")
    assert "mem=10G" in ana.output(f"scontrol show job {job}")
    ana.output(f"scontrol release {job}")
    shell.advance(5)
    assert "mem=10G" in ana.output(f"sacct -nXP -j {job} -o reqtres")
    assert "mem=12G" in ana.output(f"sacct -nXP -j {job} -o alloctres")


@with_shell
def test_memory_per_core_follows_the_cores_of_a_waiting_job(shell: Shell) -> None:
    ana = start_site(shell)
    job = sbatch(ana, "--mem-per-cpu=100")
    ana.output(f"fofoca job update {job} --cpu 3")
    assert memory_limit_and_charge(shell, job) == (300 << 20, 300 << 20)
    job = sbatch(ana, "-c4 --mem-per-cpu=100")
    ana.output(f"scontrol update JobId={job} NumCPUs=2")
    assert memory_limit_and_charge(shell, job) == (200 << 20, 200 << 20)


@with_shell
def test_memory_per_core_of_a_capped_exclusive_job_adds_up_to_its_limit(shell: Shell) -> None:
    ana = start_site(shell)
    shell.ok("settings", "set", "partition/p", "memory_per_node_max=800M", "default=true")
    job = sbatch(ana, "--exclusive --mem-per-cpu=700M")
    ana.output(f"scontrol release {job}")
    shell.advance(5)
    (run,) = shell.running(job)
    variables = slurm_variables(run.allocation, "n1", "hpc", 4)
    assert (variables["SLURM_MEM_PER_CPU"], variables["SLURM_CPUS_ON_NODE"]) == ("200", "4")
