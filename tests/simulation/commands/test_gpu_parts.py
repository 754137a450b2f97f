"""Users request parts of GPUs, and the node keeps each task within its part."""

import csv
import re
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from fofoca.functions.watcher import crash_of
from node.containers.allocations.resources.device_grants import DeviceGrants
from node.host import device_watch
from node.host.devices import nvidia_driver
from node.host.devices.device_instances import Instances, describe_instances
from node.host.devices.nvidia_driver import GpuProcess, NvidiaDriver, Reading
from scheduler.executor.device_guard import AFTERMATH_S, EXCUSES_MAX
from tests.node.containers.runtime.fake_runtime import pid_of
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.simulation.commands.test_gpu_health import LOST, Gpus
from tests.waiting import eventually

GIB = 1 << 30


class SharedGpus(Gpus):
    """Each container has one process, which uses the bytes in `used` for its job, or else 1 GiB."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.used: dict[int, int | None] = {}
        self._shell: Shell | None = None

    def start(self, shell: Shell, nodes: int = 1) -> None:
        self._shell = shell
        shell.start_cluster([self.host] * nodes)

    async def read(self) -> Reading:
        def processes(uuid: str) -> tuple[GpuProcess, ...]:
            runs = self._shell.cluster.runs() if self._shell else ()
            live = (run for run in runs if run.ended_unix_s is None and run.allocation and uuid in run.allocation.gpus)
            return tuple(GpuProcess(pid_of(run.name), self.used.get(run.job, GIB)) for run in live)

        return Reading(tuple(replace(gpu, used_memory_bytes=GIB, processes=processes(gpu.uuid)) for gpu in self.gpus))


@pytest.fixture
def gpus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SharedGpus:
    gpus = SharedGpus(tmp_path)
    monkeypatch.setattr(nvidia_driver, "DRIVER_FILES", (tmp_path,))
    monkeypatch.setattr(NvidiaDriver, "_read", gpus.read)
    monkeypatch.setattr(nvidia_driver, "CLOSED_INTERVAL_S", 0.0)  # No child stays open here.
    monkeypatch.setattr("fofoca_cli.output.terminal_columns", lambda *_: 200)
    return gpus


def variables(shell: Shell, job: int) -> list[dict[str, str]]:
    runs = sorted(shell.running(job), key=lambda run: run.index)
    return [dict(shell.cluster.hosts[run.host].containers[run.name].spec.env) for run in runs]


def start(shell: Shell, options: str = "--gpu-memory 10G") -> int:
    job = shell.submit("--image", "busybox", "--cpu", "100m", "--memory", "32M", *options.split(), "--", "serve")
    shell.wait_for_task(job, "running")
    return job


def sbatch(user: Shell, options: str, script: str = "serve") -> int:
    job = int(user.output(f"sbatch --parsable --mem=32M {options} --wrap {script}"))
    user.advance(10)
    return job


@with_shell
def test_task_is_killed_only_above_its_part(shell: Shell, gpus: SharedGpus) -> None:
    gpus.start(shell)
    job = start(shell, "--gpu-memory 10G --retry-memory 1G")
    assert variables(shell, job)[0]["FOFOCA_GPU_MEMORY_BYTES"] == str(10 * GIB)
    gpus.used[job] = 10 * GIB
    shell.advance(30)
    assert shell.running(job)
    gpus.used[job] += 1
    shell.advance(6)
    assert (shell.task(job)["state"], shell.attempts(job)) == ("failed", [1])
    reason = "out of GPU memory: the task used 10241 MiB, and requested 10240 MiB"
    shown = shell.run(f"fofoca job show {job}")
    assert reason in shown.out
    assert "10G of a shared GPU" in shown.out
    assert "--memory" not in shown.out + shown.err
    assert reason in shell.output(f"fofoca events {job}")
    assert shell.output(f"sacct -nXPj {job} -o state") == "OUT_OF_MEMORY"


@pytest.mark.parametrize(("delay_s", "attempts"), [(0, [1, 2]), (30, [1, 2]), (AFTERMATH_S + 10, [1])])
@with_shell
def test_neighbour_runs_again_only_if_it_failed_around_an_excess(
    shell: Shell, gpus: SharedGpus, delay_s: float, attempts: list[int]
) -> None:
    gpus.start(shell)
    offender, neighbour, finisher = (start(shell) for _ in range(3))
    distant = start(shell, "--gpu-memory 130G")
    gpus.used[offender] = 135 * GIB
    shell.advance(delay_s)
    for job, exit_code in ((neighbour, 1), (finisher, 0), (distant, 1)):
        shell.finish(job, exit_code)
    shell.advance(30)
    assert shell.attempts(neighbour) == attempts
    assert [shell.task(job)["state"] for job in (offender, finisher, distant)] == ["failed", "succeeded", "failed"]


@with_shell
def test_task_that_fails_by_itself_does_not_loop_beside_offenders(shell: Shell, gpus: SharedGpus) -> None:
    gpus.start(shell)
    job = start(shell)
    for _ in range(EXCUSES_MAX + 1):
        gpus.used[start(shell)] = 11 * GIB
        shell.finish(job, 1)
        shell.advance(30)
    assert (shell.task(job)["state"], len(shell.attempts(job))) == ("failed", EXCUSES_MAX + 1)


@with_shell
def test_gpu_is_not_shared_if_parts_cannot_be_measured(shell: Shell, gpus: SharedGpus) -> None:
    del gpus.gpus[1]
    gpus.start(shell)
    job = shell.submit("--image", "busybox", "--gpu-memory", "10G", "--", "serve")
    gpus.used[job] = None
    shell.advance(15)
    assert shell.running(job)
    shell.advance(120)
    assert shell.task(job)["state"] == "pending"
    assert len(shell.attempts(job)) <= 2, "the next measurement of the node ends the offer"
    assert "gpu 0 of n1: its driver does not report the memory" in shell.output("fofoca events --kind device")
    start(shell, "--gpus 1")


@with_shell
def test_gap_in_the_measurements_evicts_no_part(shell: Shell, gpus: SharedGpus) -> None:
    gpus.start(shell)
    job = start(shell)
    shell.advance(10)
    gpus.used[job] = None
    shell.advance(120)
    assert [run.attempt for run in shell.running(job)] == [1]


@with_shell
def test_short_gaps_do_not_add_up(shell: Shell, gpus: SharedGpus) -> None:
    gpus.start(shell)
    for _ in range(3):
        job = shell.submit("--image", "busybox", "--gpu-memory", "10G", "--", "serve")
        gpus.used[job] = None
        shell.advance(10)
        shell.finish(job)
        shell.advance(30)
        assert shell.attempts(job) == [1]


@with_shell
def test_task_is_not_killed_where_the_kernel_limits_it(
    shell: Shell, gpus: SharedGpus, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DeviceGrants, "_memory_region", lambda *_: "nvidia/0000:01:00/vidmem")
    gpus.start(shell)
    job = start(shell)
    gpus.used[job] = 10 * GIB + 1
    shell.advance(30)
    assert [run.attempt for run in shell.running(job)] == [1]


@with_shell
def test_image_waits_for_a_cdi_spec(shell: Shell, gpus: SharedGpus, monkeypatch: pytest.MonkeyPatch) -> None:
    def only_by_driver(*arguments: Any, **options: Any) -> Instances:
        return {
            "gpu": [replace(gpu, needs_host_software=True) for gpu in describe_instances(*arguments, **options)["gpu"]]
        }

    monkeypatch.setattr(device_watch, "describe_instances", only_by_driver)
    gpus.start(shell)
    jobs = [shell.submit("--image", "busybox", option, "--", "serve") for option in ("--gpus=1", "--gpu-memory=1G")]
    start(shell, "")
    assert shell.running(sbatch(shell.login("ana"), "--gres=gpu:1"))
    for job in jobs:
        assert shell.task(job)["attempt"] == 0
        assert "no CDI spec" in shell.output(f"fofoca job explain {job}")


@with_shell
def test_python_call_that_exceeds_its_part_is_advised_to_request_more(shell: Shell, gpus: SharedGpus) -> None:
    gpus.start(shell)
    job = shell.client().submit("serve", image="busybox", gpu_memory="1G")
    gpus.used[job.id] = 2 * GIB
    status = job.wait(check=False)
    assert "larger gpu_memory=" in str(crash_of(status, job.tasks()[0]))


@with_shell
def test_gpu_memory_selects_whole_gpus_and_can_be_updated(shell: Shell, gpus: SharedGpus) -> None:
    gpus.set(0, memory_bytes=40 * GIB)
    gpus.start(shell)
    whole = start(shell, "--gpus 1 --gpu-memory 80G")
    (own,) = variables(shell, whole)
    assert (own["FOFOCA_GPU"], "FOFOCA_GPU_MEMORY_BYTES" in own) == ("1", False)
    assert "it is running" in shell.run(f"fofoca job update {whole} --gpu-memory 20G").err
    part = shell.submit("--image", "busybox", "--gpu-memory", "50G", "--", "serve")
    shell.advance(30)
    assert not shell.running(part)
    shell.output(f"fofoca job update {part} --gpu-memory 20G")
    shell.wait_for_task(part, "running")
    assert variables(shell, part)[0]["FOFOCA_GPU_MEMORY_BYTES"] == str(20 * GIB)
    head, *rows = (line.split() for line in shell.output("fofoca job ls --wide").splitlines())
    assert head[-3:] == ["MEMORY", "GPU", "RUNS"]
    assert [row[-3] for row in rows] == ["20G", "1"]


@with_shell
def test_each_row_sets_its_own_part(shell: Shell, gpus: SharedGpus) -> None:
    gpus.start(shell)
    rows = [{"size": size} for size in ("20G", "", "5G")]
    job = shell.client().submit("serve", image="busybox", cpu=0.1, each_row=rows, gpu_memory="{size}").id
    shell.advance(20)
    sizes = [own.get("FOFOCA_GPU_MEMORY_BYTES") for own in variables(shell, job)]
    assert sizes == [str(20 * GIB), None, str(5 * GIB)]
    shell.finish(job)
    shell.advance(20)
    rows = csv.DictReader(shell.output("fofoca job history").splitlines())
    assert sorted(row["gpu_part_bytes"] for row in rows) == ["", str(20 * GIB), str(5 * GIB)]


@with_shell
def test_service_gets_parts(shell: Shell, gpus: SharedGpus) -> None:
    gpus.start(shell)
    for size in (10, 20):
        shell.output(f"fofoca service deploy model --image busybox --cpu 100m --gpu-memory {size}G -- serve")
        shell.advance(60)
        (run,) = (run for run in shell.cluster.runs() if run.ended_unix_s is None)
        assert variables(shell, run.job)[0]["FOFOCA_GPU_MEMORY_BYTES"] == str(size * GIB)


@with_shell
def test_shards_are_parts(shell: Shell, gpus: SharedGpus) -> None:
    gpus.start(shell)
    user = shell.login("ana")
    job = sbatch(user, "--gres=shard:h200:2")
    (own,) = variables(shell, job)
    assert (own["FOFOCA_GPU_MEMORY_BYTES"], own["SLURM_SHARDS_ON_NODE"]) == (str(35 * GIB), "2")
    assert user.output(f"squeue -hj {job} -o %b") == "gres/shard:h200:2"
    assert "TresPerNode=gres/shard:h200:2" in user.output(f"scontrol show job {job}")
    tres = user.output(f"sacct -nXPj {job} -o alloctres")
    assert re.findall(r"gres/[^,]*", tres) == ["gres/shard:h200=2", "gres/shard=2"]
    for gres, error in (("shard:9", "which has 8"), ("shard:1,gpu:1", "either shards"), ("shard:t4:1", "no node")):
        refused = user.run(f"sbatch --gres={gres} --wrap serve")
        assert (refused.code, error in refused.err) == (1, True), refused.err


@pytest.mark.parametrize("command", ["submit", "submit --gpus 1"])
@with_shell
def test_request_that_no_gpu_can_satisfy_gets_a_warning(shell: Shell, gpus: SharedGpus, command: str) -> None:
    gpus.start(shell)
    assert (
        "waits until the cluster changes"
        in shell.run(f"fofoca {command} --image busybox --gpu-memory 141G -- serve").err
    )


@with_shell
def test_partition_sets_the_size_of_a_shard(shell: Shell, gpus: SharedGpus) -> None:
    gpus.start(shell)
    shell.output("fofoca settings set partition/all default=true shards_per_gpu=20")
    user = shell.login("ana")
    job = sbatch(user, "--gres=shard:10 --hold")
    user.output(f"scontrol update job={job} gres=shard:1")
    whole = sbatch(user, "--gres=shard:10 --hold")
    user.output(f"scontrol update job={whole} gres=gpu:1")
    user.output(f"scontrol release {job},{whole}")
    shell.advance(10)
    assert [variables(shell, one)[0].get("FOFOCA_GPU_MEMORY_BYTES") for one in (job, whole)] == [str(7 * GIB), None]
    shell.output("fofoca settings set partition/all shards_per_gpu=10")
    user.output(f"scontrol update job={job} comment=still-a-twentieth")


@with_shell
def test_shard_remains_a_custom_resource_where_a_node_defines_it(shell: Shell) -> None:
    shell.start_cluster([HostSpec(config={"resources": {"extra": {"shard": "16"}}})])
    assert shell.running(sbatch(shell.login("ana"), "--gres=shard:12"))


@with_shell
def test_script_without_gpus_does_not_inherit_a_selection(shell: Shell, gpus: SharedGpus) -> None:
    gpus.start(shell)
    job = sbatch(shell.login("ana"), "--export=ALL,CUDA_VISIBLE_DEVICES=3,OTHER=3")
    assert variables(shell, job)[0].keys() & {"CUDA_VISIBLE_DEVICES", "OTHER"} == {"OTHER"}


@with_shell
def test_job_gets_linked_gpus(shell: Shell, gpus: SharedGpus, tmp_path: Path) -> None:
    (tmp_path / "nvidia2").symlink_to(tmp_path / "nvidia0")
    gpus.host.config["resources"]["extra"]["gpu"] += f" /dev/..{tmp_path}/nvidia2"
    gpus.gpus.append(replace(gpus.gpus[0], uuid="GPU-2", minor=2))
    for minor in range(3):
        gpus.set(
            minor, distances={f"GPU-{peer}": 51 if 1 in (minor, peer) else 0 for peer in range(3) if peer != minor}
        )
    gpus.start(shell)
    assert [variables(shell, start(shell, f"--gpus {count}"))[0]["FOFOCA_GPU"] for count in (1, 2)] == ["1", "0,2"]


@with_shell
def test_shards_are_per_node_however_many_tasks_run(shell: Shell, gpus: SharedGpus) -> None:
    gpus.start(shell, nodes=2)
    user = shell.login("ana")
    for options, nodes in (("-N2", 2), ("-n2", 1)):
        job = sbatch(user, f"{options} --gres=shard:4")
        assert [own["FOFOCA_GPU_MEMORY_BYTES"] for own in variables(shell, job)] == [str(70 * GIB)] * nodes
        assert f"gres/shard={4 * nodes}," in user.output(f"sacct -nXPj {job} -o alloctres")
        assert shell.output("fofoca node who").count("1 shared") == nodes
        shell.finish(job)
        shell.advance(40)
    assert "Request shards for each node" in user.run("sbatch -n2 --tres-per-task=gres/shard:1 --wrap serve").err


@with_shell
def test_step_of_a_workflow_gets_a_part(shell: Shell, gpus: SharedGpus, tmp_path: Path) -> None:
    gpus.start(shell)
    (tmp_path / "flow.toml").write_text('[jobs.a]\nimage = "busybox"\ncommand = ["serve"]\ngpu-memory = "4G"\n')
    shell.output(f"fofoca submit --file {tmp_path}/flow.toml")
    (run,) = eventually("the step runs", shell.cluster.runs)
    assert variables(shell, run.job)[0]["FOFOCA_GPU_MEMORY_BYTES"] == str(4 * GIB)


@with_shell
def test_evicted_parts_do_not_return_to_the_lost_gpu(shell: Shell, gpus: SharedGpus) -> None:
    gpus.start(shell)
    job = start(shell)
    for minor in (0, 1, 0, 1):  # The failures fall at different times between two measurements of the node.
        gpus.set(minor, failure=LOST)
        shell.advance(15)
        gpus.set(minor, failure="")
        shell.advance(10)
    assert shell.attempts(job) == [1, 2, 3, 4, 5]
    assert "recent error" not in shell.output("fofoca node ls")


@with_shell
def test_size_without_a_unit_is_refused(shell: Shell, gpus: SharedGpus) -> None:
    gpus.start(shell)
    assert "with a unit, such as 10G" in shell("submit", "--image", "busybox", "--gpu-memory", "8", "--", "serve").err


@with_shell
def test_operator_is_told_that_the_partition_all_is_not_the_default(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    assert "default=true" in shell.run("fofoca settings set partition/all gpu_idle_cancel=1h").err
    assert not shell.run("fofoca settings set partition/all default=true").err
    shell.output("fofoca settings set partition/all default=false")
    assert not shell.run("fofoca settings set partition/main default=true").err
    assert not shell.run("fofoca settings set partition/all gpu_idle_cancel=2h").err


@with_shell
def test_unknown_type_gets_a_suggestion(shell: Shell, gpus: SharedGpus) -> None:
    gpus.start(shell)
    for request, is_typo in (("H200:1", True), ("h20:1", True), ("h200:3", False), ("l4:1", False)):
        submitted = shell("submit", "--image", "busybox", "--gpus", request, "--", "serve")
        assert ("did you mean h200?" in submitted.err.lower()) == is_typo, submitted.err
    assert "Did you mean h200?" in shell.login("ana").run("sbatch --gpus H200:1 --wrap true").err
