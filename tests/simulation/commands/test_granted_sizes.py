"""The container, the limits, the charge and every report agree on what a job got, however it stated its size."""

import csv
import json
import os
import random
import re
from typing import NamedTuple

import pytest

from fofoca_cli.slurm.syntax import parse_memory
from node.containers.runtime.protocol import Exit
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell

MIB = 1 << 20
RUN_S = 40
NODES = {"n1": (2, 3072, 0), "n2": (4, 4096, 2), "n3": (8, 12288, 4)}
"""Cores, MiB and GPUs."""
COUNTS = ["", "-c2", "-n3", "-N2", "-N3", "-N2 -n5", "-N1-3", "-N2 --ntasks-per-node=2", "-a 0-0", "-a 0-0 -N2"]
MEMORIES = ["", "--mem=0", "--mem=600M", "--mem-per-cpu=200M", "--gres=gpu:1 --mem-per-gpu=300M", "--gres=gpu:1"]
LIMITS = [
    "",
    "partition/main job_resources_max=cpu=6",
    "partition/main job_resources_max=gpu=2",
    "partition/main memory_per_node_max=1G",
    "partition/main memory_per_cpu_max=400M",
    "user/ana resources_max=memory=5G",
]


class Size(NamedTuple):
    cores: int
    mib: int
    gpus: int


def start_site(shell: Shell, limit: str = "") -> Shell:
    hosts = []
    for cores, mib, gpus in NODES.values():
        resources = {"reserve_cpu_milli": 0, "reserve_memory_bytes": 0, "extra": {"gpu": str(gpus)} if gpus else {}}
        hosts.append(HostSpec(cores, mib * MIB, {"resources": resources}))
    shell.start_cluster(hosts)
    shell.output("fofoca settings set partition/main default=true")
    if limit:
        shell.output(f"fofoca settings set {limit}")
    shell.advance(3)
    return shell.login("ana")


def start(ana: Shell, options: str) -> int | None:
    """Return the ID of a running job, or None if it was refused or does not start."""
    result = ana.run(f"sbatch --parsable -t 10 {options} job.sh")
    if result.code:
        return None
    job = int(result.out)
    ana.advance(5)
    if ana.running(job):
        return job
    assert ana.output(f"squeue -h -j {job} -o %r") != "None"
    ana.output(f"scancel {job}")
    return None


def usable_mib(shell: Shell, job: int) -> list[int]:
    """Return the memory that each container of a job can really use."""
    limits = ((run.host, shell.cluster.hosts[run.host].containers[run.name].spec) for run in shell.running(job))
    return [min(spec.memory_bytes // MIB, NODES[host][1]) for host, spec in limits]


def listed(shell: Shell, job: int) -> Size:
    rows = [dict(pair.split("=") for pair in row.split(",")) for row in sacct(shell, job, "alloctres")]
    cores, gpus = (sum(int(row.get(name, 0)) for row in rows) for name in ("cpu", "gres/gpu"))
    return Size(cores, sum(parse_memory(row["mem"]) for row in rows) // MIB, gpus)


def sacct(shell: Shell, job: int, field: str) -> list[str]:
    return shell.output(f"sacct -nXP -j {job} -o {field}").split()


def charged(shell: Shell, job: int) -> Size:
    (row,) = [row for row in json.loads(shell.output("fofoca user ls --by job --json")) if row["job"] == job]
    task_ms = row["run_ms"] / row["attempts"]
    gpu_ms = row.get("gpu_ms", 0)
    return Size(*(round(total / task_ms) for total in (row["core_ms"], 1000 * row["memory_mib_s"], gpu_ms)))


def exported(shell: Shell, job: int) -> Size:
    rows = csv.DictReader(shell.output("fofoca job history").splitlines())
    (row,) = [row for row in rows if row["job"] == str(job) and row["batch"] == "1"]
    return Size(int(row["processors"]), int(row["job_memory_bytes"]) // MIB, int(row["job_gpus"]))


def finish(shell: Shell, job: int) -> None:
    for run in shell.running(job):
        shell.cluster.hosts[run.host].containers[run.name].plan(shell.cluster.clock.now_s + RUN_S, Exit(exit_code=0))
    shell.advance(RUN_S + 5)


def agreed_size(shell: Shell, job: int) -> Size:
    """Let a running job finish, and return the size on which all reports agree."""
    size = listed(shell, job)
    finish(shell, job)
    assert listed(shell, job) == size
    assert exported(shell, job) == size
    assert list(charged(shell, job)) == pytest.approx(list(size), rel=0.02)
    return size


def random_options(rng: random.Random) -> str:
    exclusive = rng.choice(("", "--exclusive"))
    if rng.random() < 0.25:
        return f"{exclusive} -n1 {rng.choice(MEMORIES)} : -c{rng.randint(1, 2)} {rng.choice(MEMORIES)}"
    return f"{exclusive} {rng.choice(COUNTS)} {rng.choice(MEMORIES)}"


@pytest.mark.parametrize("seed", range(int(os.environ.get("FOFOCA_SIZE_SEEDS", len(LIMITS)))))
@with_shell
def test_all_readers_agree_and_no_job_exceeds_its_limits(shell: Shell, seed: int) -> None:
    limit = LIMITS[seed % len(LIMITS)]
    ana = start_site(shell, limit)
    (ana.home / "job.sh").write_text("#!/bin/sh\ntrue\n")
    rng = random.Random(seed)
    started = 0
    for options in (random_options(rng) for _ in range(8)):
        print("options:", options)
        forecast = re.search(r"using (\d+) processors", ana.run(f"sbatch --test-only -t 10 {options} job.sh").err)
        job = start(ana, options)
        assert job or limit or "gpu" in options
        assert bool(forecast) == bool(job)
        if job is None:
            continue
        started += 1
        usable = usable_mib(shell, job)
        size = agreed_size(shell, job)
        assert int(forecast[1]) == size.cores
        may_burst = "memory" not in limit and "--exclusive" in options and ("--mem" not in options or ":" in options)
        assert may_burst or sum(usable) == size.mib
        assert "cpu=6" not in limit or size.cores <= 6
        assert "gpu=2" not in limit or size.gpus <= 2
        assert "per_node" not in limit or max(usable) <= 1024
        assert "per_cpu" not in limit or sum(usable) <= 400 * size.cores
        assert "memory=5G" not in limit or sum(usable) <= 5120
    assert started >= 2


@pytest.mark.parametrize(
    ("limit", "options", "size", "usable"),
    [
        ("", "-N3 --mem=0", Size(3, 19456, 0), [3072, 4096, 12288]),
        ("", "--exclusive -w n3 --gres=gpu:1 --mem-per-gpu=500M", Size(8, 2000, 4), [2000]),
        ("", "-n1 --mem=200M : -c8 --mem=0", Size(9, 12488, 0), [200, 12288]),
        ("", "-c8 --mem=0 : -n1 --mem=200M", Size(9, 12488, 0), [200, 12288]),
        ("partition/main job_resources_max=cpu=6", "--exclusive -N2 --mem=1G", Size(6, 2048, 2), [1024, 1024]),
        ("partition/main memory_per_cpu_max=400M", "-n1 --mem=200M : -n1 --mem=1G", Size(4, 1224, 0), [200, 1024]),
    ],
)
@with_shell
def test_job_gets_the_expected_size(shell: Shell, limit: str, options: str, size: Size, usable: list[int]) -> None:
    ana = start_site(shell, limit)
    (ana.home / "job.sh").write_text("#!/bin/sh\ntrue\n")
    job = start(ana, options)
    assert sorted(usable_mib(shell, job)) == usable
    assert agreed_size(shell, job) == size


@with_shell
def test_job_that_exceeds_its_partition_on_every_node_names_the_limit(shell: Shell) -> None:
    ana = start_site(shell, "partition/main job_resources_max=cpu=1")
    for options in ("", "-N1-2"):
        job = ana.output(f"sbatch --parsable --exclusive {options} --wrap true")
        ana.advance(5)
        assert not shell.running(int(job))
        assert "the limit of partition main is 1 core" in ana.output(f"fofoca job explain {job}")


@with_shell
def test_forecast_omits_the_nodes_that_exceed_the_partitions_limit(shell: Shell) -> None:
    ana = start_site(shell, "partition/main job_resources_max=cpu=6")
    (ana.home / "job.sh").write_text("#!/bin/sh\ntrue\n")
    assert start(ana, "--exclusive -N2 --mem=1G -t 60") is not None
    forecast = ana.run("sbatch --test-only --exclusive --mem=1G --wrap true").err
    assert "on nodes n1" in forecast or "on nodes n2" in forecast
    assert "would start in" not in ana.run("fofoca submit --test-only --exclusive --constraint node=n3 true").out


@with_shell
def test_forecast_uses_no_more_nodes_than_the_partition_allows(shell: Shell) -> None:
    ana = start_site(shell, "partition/main job_resources_max=nodes=1")
    refusal = ana.run("sbatch --test-only -n10 --wrap true").err
    assert "only 8 fit even when the nodes are idle (the limit of partition main allows no more nodes)" in refusal
    (ana.home / "job.sh").write_text("#!/bin/sh\ntrue\n")
    assert start(ana, "-w n3 -c4 --mem=1G") is not None
    assert "using 6 processors on nodes n3 " in ana.run("sbatch --test-only -n6 --mem=1G --wrap true").err


@with_shell
def test_grant_follows_an_update_and_stays_with_its_attempt(shell: Shell) -> None:
    ana = start_site(shell)
    (ana.home / "job.sh").write_text("#!/bin/sh\ntrue\n")
    job = start(ana, "--exclusive -w n2 -c3 --mem-per-cpu=300M")
    assert (usable_mib(shell, job), listed(shell, job)) == ([1200], Size(4, 1200, 2))
    ana.output(f"fofoca job update {job} --memory 900M")
    assert (usable_mib(shell, job), listed(shell, job)) == ([900], Size(4, 900, 2))
    ana.output(f"scontrol requeuehold {job}")
    ana.advance(60)
    ana.output(f"scontrol update JobId={job} ReqNodeList=n3")
    ana.output(f"scontrol release {job}")
    ana.advance(5)
    finish(shell, job)
    assert ana.output(f"sacct -nXPD -j {job} -o alloccpus,reqmem").split() == ["4|900M", "8|900M"]
    assert exported(shell, job).gpus == 4


@with_shell
def test_each_memory_retry_is_charged_and_reported_with_its_own_size(shell: Shell) -> None:
    start_site(shell)
    job = int(shell.output("fofoca submit --image busybox --cpu 1 --memory 200M --retry-memory 400M -- serve"))
    for exit_ in (Exit(exit_code=137, oom_killed=True), Exit(exit_code=0)):
        shell.wait_for_task(job, "running")
        (run,) = shell.running(job)
        assert usable_mib(shell, job) == [listed(shell, job).mib] == [200 * run.attempt]
        shell.cluster.hosts[run.host].containers[run.name].plan(shell.cluster.clock.now_s + RUN_S, exit_)
        shell.advance(RUN_S + 0.1)
    (row,) = json.loads(shell.output("fofoca user ls --by job --json"))
    assert 1000 * row["memory_mib_s"] / row["run_ms"] == pytest.approx(exported(shell, job).mib, abs=1)
    assert exported(shell, job).mib == pytest.approx(300, abs=15)


@with_shell
def test_seff_compares_usage_with_the_grant(shell: Shell) -> None:
    ana = start_site(shell)
    (ana.home / "job.sh").write_text("#!/bin/sh\ntrue\n")
    job = start(ana, "--exclusive -w n2 --mem=0")
    shell.finish(job)
    ana.advance(5)
    report = ana.output(f"seff {job}")
    assert "% of 4.00 GB" in report
    held_s, wall_s = map(int, re.search(r"00:00:(\d\d) core-walltime\n.* 00:00:(\d\d)", report).groups())
    assert held_s == pytest.approx(4 * wall_s, abs=4)


@with_shell
def test_job_with_all_memory_is_limited_to_its_grant_and_fails_once(shell: Shell) -> None:
    ana = start_site(shell)
    (ana.home / "job.sh").write_text("#!/bin/sh\ntrue\n")
    job = start(ana, "--exclusive --mem=0 -w n2")
    (run,) = shell.running(job)
    container = shell.cluster.hosts["n2"].containers[run.name]
    assert (container.spec.memory_bytes, dict(container.spec.env)["SLURM_GPUS_ON_NODE"]) == (4096 * MIB, "2")
    assert not run.cap_bytes
    container.plan(shell.cluster.clock.now_s, Exit(exit_code=137, killed_for_others=True, memory_peak_bytes=4000 * MIB))
    ana.advance(60)
    assert (sacct(shell, job, "state"), shell.attempts(job)) == (["OUT_OF_MEMORY"], [1])
    report = ana.run(f"fofoca job show {job}").err
    assert "--memory 8G" in report
    assert "--retry-memory" not in report


@pytest.mark.parametrize("limit", ["user/ana resources_max=cpu=6", "partition/main job_resources_max=cpu=6"])
@with_shell
def test_waiting_exclusive_job_keeps_its_limit_when_a_large_node_returns(shell: Shell, limit: str) -> None:
    ana = start_site(shell, limit)
    jobs = [ana.at(home).output("sbatch --parsable --exclusive -w n3 --wrap true") for home in NODES]
    for name in NODES:
        shell.cluster.hosts[name].crash()
        shell.start_hosts(name)
        shell.wait_for_all_nodes()
        shell.output("fofoca node cordon n3")
        shell.advance(10)
        shell.output("fofoca node uncordon n3")
        shell.advance(10)
    assert [shell.attempts(int(job)) for job in jobs] == [[], [], []]


@with_shell
def test_exclusive_job_starts_in_the_partition_that_allows_its_node(shell: Shell) -> None:
    ana = start_site(shell, "partition/main job_resources_max=cpu=6")
    shell.output("fofoca settings set partition/wide job_resources_max=cpu=8")
    shell.advance(3)
    (ana.home / "job.sh").write_text("#!/bin/sh\ntrue\n")
    for partitions in ("main,wide", "wide,main"):
        job = start(ana, f"-p {partitions} --exclusive -w n3")
        assert (sacct(shell, job, "partition"), listed(shell, job).cores) == (["wide"], 8)
        finish(shell, job)
