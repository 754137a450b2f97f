"""The usage of a task's GPUs reaches every report, and idle GPUs cause a notice and optionally a cancellation."""

import csv
import json
import re

import pytest

from node.agent.notify import mail
from node.host.devices import nvidia_driver
from node.host.devices.nvidia_driver import GpuProcess
from tests.node.containers.runtime.fake_runtime import pid_of
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.simulation.commands.test_gpu_health import Gpus, gpus
from tests.simulation.support.archives import HOST, run_jobs, segment_files
from tests.waiting import eventually

__all__ = ["gpus"]
GIB = 1 << 30


@pytest.fixture(autouse=True)
def _frequent_readings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nvidia_driver, "CLOSED_INTERVAL_S", 0.0)  # No child stays open here.


def use(gpus: Gpus, minor: int, percent: int | None, gib: int = 4, watts: int = 100) -> None:
    gpus.set(minor, utilization_percent=percent, used_memory_bytes=gib * GIB, power_milliwatts=watts * 1000)


def sbatch(shell: Shell, options: str) -> int:
    job = int(shell.login("ana").output(f"sbatch --parsable {options} --wrap true"))
    eventually("the job runs", lambda: shell.running(job))
    return job


def finish(shell: Shell, job: int) -> None:
    shell.finish(job)
    shell.wait_for_task(job, "succeeded")


def tres(shell: Shell, command: str) -> dict[str, str]:
    return dict(pair.split("=") for pair in shell.output(command).split()[-1].split(","))


def metrics(shell: Shell) -> str:
    return str(shell.call(shell.cluster.request, "n1", "GET", "/metrics").text)


def history(shell: Shell) -> dict[str, str]:
    return next(csv.DictReader(shell.output("fofoca job history").splitlines()))


@with_shell
def test_every_report_shows_the_usage_of_two_gpus(shell: Shell, gpus: Gpus, monkeypatch: pytest.MonkeyPatch) -> None:
    shell.start_cluster([gpus.host, HostSpec()])
    use(gpus, 0, 60, gib=10, watts=300)
    use(gpus, 1, 20, gib=2)
    job = sbatch(shell, "--gres=gpu:2")
    shell.advance(100)
    other = shell.at("n2")
    assert "gpu 2/2, gpu use 40% 12G" in other.output("fofoca top --once")
    assert re.search(r"2/2 +40% 12G", other.output("fofoca top --once --wide"))
    assert other.api().get_node("n1").json()["gpu_load"]["power_watts"] == 400
    assert "fofoca_node_gpu_utilization_ratio 0.4\n" in metrics(shell)
    assert "GPUs of running tasks: 40% busy, peak 10G" in other.run(f"fofoca job show {job}").err
    assert tres(other, f"sstat -anP -j {job} -o TRESUsageInAve")["gres/gpuutil"] == "80"
    use(gpus, 0, 60, gib=1, watts=300)
    shell.advance(20)
    finish(shell, job)

    result = shell.task(job)["result"]
    joules = round(400 * (result["ended_unix_s"] - result["started_unix_s"]))
    assert result["gpu"]["energy_joules"] == pytest.approx(joules, abs=1)
    for which in ("Ave", "Max", "Tot"):
        usage = tres(other, f"sacct -nP -j {job} -o TRESUsageIn{which}")
        assert (usage["gres/gpuutil"], usage["gres/gpumem"]) == ("80", "12288M")
    joules = result["gpu"]["energy_joules"]
    assert other.output(f"sacct -nXP -j {job} -o ConsumedEnergy,ConsumedEnergyRaw") == f"{joules / 1000:.2f}K|{joules}"
    report = other.output(f"seff {job}")
    assert "GPU Efficiency: 40.00%\nGPU Memory Utilized: 10.00 GB of 140.00 GB per GPU\nGPU Energy: 13." in report
    assert "requested 2 GPUs but kept them 40% busy" in report
    monkeypatch.setattr("fofoca_cli.output.terminal_columns", lambda *_: 100)
    assert re.search(r"succeeded .* 40% busy, peak 10G", other.output(f"fofoca job show {job}"))
    row = history(shell)
    assert (row["gpu_utilization"], row["gpu_memory_peak_bytes"], row["gpu_part"]) == ("0.4", str(10 * GIB), "")


@with_shell
def test_unknown_values_are_blank(shell: Shell, gpus: Gpus) -> None:
    shell.start_cluster([gpus.host])
    job = sbatch(shell, "--gres=gpu:1")
    shell.advance(100)
    finish(shell, job)
    assert shell.api().get_node("n1").json()["gpu_load"] is None
    assert "_gpu_" not in metrics(shell)
    assert "gres/" not in shell.output(f"sacct -nP -j {job} -o TRESUsageInTot")
    assert shell.output(f"sacct -nXP -j {job} -o JobID,ConsumedEnergy") == f"{job}|"
    assert "GPU" not in shell.output(f"seff {job}")
    row = history(shell)
    assert [row[f"gpu_{name}"] for name in ("utilization", "memory_peak_bytes", "energy_joules")] == [""] * 3


@with_shell
def test_usage_survives_a_restart_and_leads_to_advice(shell: Shell, gpus: Gpus) -> None:
    shell.start_cluster([gpus.host])
    use(gpus, 0, 30, gib=8)
    job = sbatch(shell, "--gres=gpu:1")
    shell.advance(130)
    shell.cluster.hosts["n1"].crash()
    use(gpus, 0, 10, gib=1)
    shell.advance(20)
    shell.start_hosts("n1")
    shell.advance(120)
    finish(shell, job)
    assert shell.task(job)["result"]["gpu"]["utilization"] == pytest.approx(0.2, abs=0.04)
    assert "used 8G: --gpu-memory 10G instead would share it" in shell.output(f"fofoca job advise {job}")


@with_shell
def test_ranks_of_a_gang_are_added_up(shell: Shell, gpus: Gpus) -> None:
    shell.start_cluster([gpus.host, gpus.host])
    use(gpus, 0, 70)
    job = sbatch(shell, "-N2 --gres=gpu:1")
    shell.advance(30)
    finish(shell, job)
    shell.advance(10)
    usages = [tres(shell, f"sacct -nP -j {job} -o TRESUsageIn{which}") for which in ("Ave", "Tot")]
    assert [(usage["gres/gpuutil"], usage["gres/gpumem"]) for usage in usages] == [("70", "4096M"), ("140", "8192M")]


@with_shell
def test_parts_count_their_own_processes_and_reach_the_archive(shell: Shell, gpus: Gpus) -> None:
    shell.start_cluster([HostSpec(config={**gpus.host.config, **HOST.config})])
    use(gpus, 0, 80, gib=30, watts=400)
    gpus.set(0, processes=())
    jobs = [shell.submit("--image", "busybox", "--gpu-memory", "35G", "--", "serve") for _ in range(2)]
    pids = [pid_of(f"{job}.0.1") for job in jobs]
    gpus.set(0, processes=(GpuProcess(pids[0], 8 * GIB, 60), GpuProcess(pids[1], 22 * GIB, 20)))
    shell.advance(100)
    finish(shell, jobs[0])
    assert "requested 35G of GPU memory but used 8G: --gpu-memory 10G" in shell.output(f"fofoca job advise {jobs[0]}")
    shell.call(run_jobs, shell.cluster, "n1")
    assert segment_files(shell.cluster, "n1")
    row = history(shell)
    assert row["job"] == str(jobs[0])
    assert (row["gpu_utilization"], row["gpu_part"], row["gpu_part_bytes"]) == ("0.6", "0.25", str(35 * GIB))
    assert int(row["gpu_energy_joules"]) / float(row["run_s"]) == pytest.approx(300, abs=1)


def notices(shell: Shell, job: int) -> list[str]:
    events = map(json.loads, shell.output(f"fofoca events --json {job}").splitlines())
    return [event["text"] for event in events if event["kind"] == "task.gpu-idle"]


def start_idle(shell: Shell, gpus: Gpus, settings: str = "gpu_idle_cancel=1m") -> None:
    shell.start_cluster([gpus.host, HostSpec(config={"notify": {"mail_to": ["@example.org"]}})])
    shell.output(f"fofoca settings set partition/main default=true gpu_idle_notice=30s {settings}")
    use(gpus, 0, 90)
    use(gpus, 1, 0)


@with_shell
def test_owner_is_notified_once_for_each_gpu(shell: Shell, gpus: Gpus, monkeypatch: pytest.MonkeyPatch) -> None:
    sent = []

    async def send(_program: str, _to: str, subject: str, lines: list[str]) -> None:
        sent.append((subject.split()[-2:], lines))

    monkeypatch.setattr(mail, "send", send)
    start_idle(shell, gpus, "")
    job = sbatch(shell.at("n2"), "--gres=gpu:2 --mail-type=END --mail-user=ana@example.org")
    shell.advance(25)
    assert notices(shell, job) == []
    shell.advance(10)
    first = "GPU 1 of n1 idle for over 30s"
    assert first in shell.output(f"fofoca job show {job}")
    use(gpus, 1, 1)
    shell.advance(10)
    assert "idle" not in shell.output(f"fofoca job show {job}")
    use(gpus, 1, 0)
    shell.advance(40)
    for name in ("n1", "n2"):
        shell.cluster.hosts[name].crash()
        shell.start_hosts(name)
        shell.advance(40)
    assert (notices(shell, job), sent) == ([first], [(["Idle", "GPU"], [first])])
    use(gpus, 0, 0)
    shell.advance(40)
    assert notices(shell, job) == [first, "GPUs 0,1 of n1 idle for over 30s"]
    assert shell.running(job)


@with_shell
def test_only_the_idle_element_is_cancelled_after_its_notice(shell: Shell, gpus: Gpus) -> None:
    start_idle(shell, gpus)
    job = sbatch(shell.at("n2"), "-a 4,7 --gres=gpu:1")
    shell.advance(85)
    assert len(shell.running(job)) == 2
    (notice,) = notices(shell, job)
    assert notice.endswith("the task is cancelled 1m after this notice")
    shell.advance(20)
    assert len(shell.running(job)) == 1
    assert "GPU 1 of n1 idle for over 30s, and for 1m after the notice" in shell.output(f"fofoca job show {job}")


@pytest.mark.parametrize("interruption", ["busy", "unknown", "frozen", "agent", "home"])
@with_shell
def test_cancellation_counts_only_observed_idleness(shell: Shell, gpus: Gpus, interruption: str) -> None:
    start_idle(shell, gpus)
    job = sbatch(shell.at("n2"), "--gres=gpu:2")
    shell.advance(40)
    host = {"agent": "n1", "home": "n2"}.get(interruption)
    if host:
        shell.cluster.hosts[host].crash()
    elif interruption == "frozen":
        shell.output(f"fofoca job pause {job}")
    else:
        use(gpus, 1, 5 if interruption == "busy" else None)
    shell.advance(75)
    use(gpus, 1, 0)
    if host:
        shell.start_hosts(host)
    elif interruption == "frozen":
        shell.output(f"fofoca job unpause {job}")
    shell.advance(25)
    assert shell.task(job)["state"] == "running"
    shell.advance(80)
    assert shell.task(job)["state"] == "cancelled"
    assert len(notices(shell, job)) == (1 if interruption == "frozen" else 2)


@with_shell
def test_cancellation_that_is_turned_on_later_has_its_own_notice(shell: Shell, gpus: Gpus) -> None:
    start_idle(shell, gpus, "")
    job = sbatch(shell, "--gres=gpu:2")
    shell.advance(120)
    shell.output("fofoca settings set partition/main gpu_idle_cancel=1m")
    shell.advance(55)
    assert (len(notices(shell, job)), shell.task(job)["state"]) == (2, "running")
    shell.advance(15)
    assert shell.task(job)["state"] == "cancelled"
    assert "only after a notice" in shell.run("fofoca settings set partition/main gpu_idle_notice=0").err


@pytest.mark.parametrize(
    ("options", "count"), [("--kind service --gpus 2", 1), ("--exclusive --constraint node=n1", 0)]
)
@with_shell
def test_services_and_unrequested_gpus_cause_no_cancellation(
    shell: Shell, gpus: Gpus, options: str, count: int
) -> None:
    start_idle(shell, gpus)
    job = shell.submit("--image", "busybox", *options.split(), "--", "serve")
    shell.advance(120)
    assert (len(notices(shell, job)), shell.attempts(job), shell.task(job)["state"]) == (count, [1], "running")
