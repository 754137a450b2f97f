"""Every benchmark runs to its end at a tiny size. The figures are not checked."""

import gzip
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from xml.etree import ElementTree

import pytest

from benchmarks import chart
from benchmarks.sim.sites.true_queue import WEEK_S
from fofoca_cli.lab.hosts import FORK_ABOVE_NODES, has_etcd
from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.browser import BROWSER

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
BIN = Path(sys.executable).parent
TRACES = Path(os.environ.get("FOFOCA_TRACES") or ROOT.parent / "shared" / "traces")
KTH = TRACES / "KTH-SP2-1996-2-raw.swf.gz"
LAB = f"b{os.getpid() % 100_000}"
TIMEOUT_S = 600

needs_browser = pytest.mark.skipif(BROWSER is None, reason="no chromium (on Debian: apt-get install chromium)")
needs_traces = pytest.mark.skipif(not (KTH.exists() and (TRACES / "openb").exists()), reason=f"no traces in {TRACES}")


def environment(**more: str) -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("FOFOCA_")}
    path = f"{BIN}{os.pathsep}{os.environ['PATH']}"
    return {**inherited, "PATH": path, "FOFOCA_LAB": LAB, "FOFOCA_LAB_HA": "0", "FOFOCA_TRACES": str(TRACES), **more}


def run(command: str, variables: dict[str, str] | None = None, **constants: object) -> str:
    """Run a benchmark and return its output. In the name of a constant, `__` stands for a dot."""
    script, *arguments = shlex.split(command)
    named = {name.replace("__", "."): value for name, value in constants.items()}
    done = subprocess.run(
        [sys.executable, Path(__file__).with_name("tiny.py"), script, repr(named), *arguments],
        env=environment(**variables or {}), cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S, check=False,
    )  # fmt: skip
    missed_target = done.returncode == 1 and "MISSED" in done.stdout and "Traceback" not in done.stderr
    assert done.returncode == 0 or missed_target, done.stdout + done.stderr
    return done.stdout


@contextmanager
def shared_lab(runtime: str, nodes: int) -> Iterator[dict[str, str]]:
    name = f"{LAB}{runtime[0]}"
    command = [BIN / "fofoca", "lab"]
    variables = environment(FOFOCA_LAB=name)
    options = ["--nodes", str(nodes), "--cpu", "16", "--memory", "8G", "--runtime", runtime]
    subprocess.run([*command, "up", *options], env=variables, check=True, timeout=TIMEOUT_S)
    try:
        yield {f"TINY_LAB_{runtime.upper()}": name}
    finally:
        subprocess.run([*command, "down"], env=variables, check=True, timeout=TIMEOUT_S)


@pytest.fixture(scope="module")
def process_lab() -> Iterator[dict[str, str]]:
    with shared_lab("process", 2) as variables:
        yield variables


@pytest.fixture(scope="module")
def lxc() -> None:
    if (reasons := lxc_problems()) or shutil.which("busybox") is None:
        pytest.skip("; ".join(reasons) or "no busybox")


@pytest.fixture(scope="module")
def lxc_lab(lxc) -> Iterator[dict[str, str]]:
    with shared_lab("lxc", 2) as variables:
        yield variables


@pytest.fixture
def recordings(tmp_path: Path) -> Path:
    """A directory of CPU recordings in PlanetLab's format."""
    for machine in range(4):
        (tmp_path / f"host{machine}_slice").write_text("".join(f"{20 + (step + machine) % 9}\n" for step in range(288)))
    return tmp_path


@pytest.mark.parametrize(
    ("command", "constants"),
    [
        ("accounting/limits.py --jobs 200 --users 5 --rounds 1", {}),
        ("queue/partitions.py --jobs 100 --partitions 2 --nodes 4 --starts 5", {}),
        ("queue/layouts.py --jobs 10", {}),
        ("queue/topology.py --jobs 5", {}),
        ("site/backlog.py --hosts 4 --jobs 20 --seconds 1", {"benchmarks.site.reference.THREADS": 64}),
        ("site/job_cost.py --nodes 3 --jobs 3", {"SETTLE_S": 3, "PERIOD_S": 3}),
        pytest.param("site/console.py --jobs 8 --seconds 1", {"USERS": ("ana",)}, marks=needs_browser),
        (
            "gossip/scale.py --nodes 12 14 16 --lost-up-to 0",
            {"SECONDS_MAX": 1, "placing.PLACEMENTS": 10, "placing.LOAD": 0.02},
        ),
        ("sim/site_week.py --jobs 10 --load 0.001", {}),
        ("sim/compare_changes.py verdicts --jobs 3", {}),
        ("sim/plan_half_year.py --jobs 20 --days 1", {"LOAD": 0.001}),
        ("gateway/compare.py --only warm --rounds 3", {"WARM_UP": 1}),
        ("gateway/sleeping.py 3", {"REST_S": 0.1, "SETTLE_S": 0}),
        ("runtime/agent_start.py --runs 1", {"REST_S": 0.1}),
        pytest.param("queue/many_homes.py --jobs 10 --rows '/ 1000'", {}, marks=needs_traces),
        pytest.param("queue/stale_views.py --jobs 20", {"NODES": 10}, marks=needs_traces),
        pytest.param(
            "queue/placement.py --seeds 1 --numpy false",
            {"DECISIONS": 40, "SPEED_NODES": ((50, True),), "GROWTH_NODES": (50,), "ROWS_MAX": 50},
            marks=needs_traces,
        ),
    ],
    ids=lambda value: value.split()[0] if isinstance(value, str) else "",
)
def test_benchmark_without_lab_runs(command, constants):
    run(command, **constants)


def test_replay_benchmark_runs(tmp_path):
    run("sim/bench_replay.py --only own", {"FOFOCA_TRACES": str(tmp_path)}, OWN_JOBS=20)


def test_purchase_benchmark_runs(tmp_path):
    rng = Random(0)
    submits_s = range(0, 51 * WEEK_S, WEEK_S // 10)
    log = "".join(f"1 {at_s} 0 {rng.randint(50_000, 170_000)} {rng.randint(1, 8)}{' -1' * 13}\n" for at_s in submits_s)
    (tmp_path / "theta_2022.swf").write_text(log)
    (tmp_path / KTH.name).write_bytes(gzip.compress(log.encode()))
    command = f"sim/purchase_advice.py --logs kth theta --cache {tmp_path} --fit {tmp_path}/margins.json --verify 1"
    output = run(command, {"FOFOCA_TRACES": str(tmp_path)}, SITES_PER_LOG={26: 3}, CHOICE_SITES_PER_LOG=0,
                 benchmarks__sim__sites__workloads__JOBS_PER_WEEK=9)  # fmt: skip
    assert "| Planner |" in output
    assert "the command offers" in output
    assert '"weeks": 26' in (tmp_path / "margins.json").read_text()


@pytest.mark.parametrize(
    "script",
    [
        "headline.py",
        "queue/aged.py",
        "queue/etcd_memory.py",
        "gateway/customers.py",
        "gateway/density.py",
        "gateway/frozen.py",
        "overcommit/predicted_finish.py",
        "overcommit/real_node.py",
        "sim/check_pyss.py",
        "site/gpu_readings.py",
        "site/idle_agent.py",
    ],
)
def test_benchmark_that_needs_other_software_or_hours_of_history_starts(script):
    assert "usage:" in run(f"{script} --help")


@needs_traces
def test_placement_replay_runs(tmp_path):
    (tmp_path / "openb").symlink_to(TRACES / "openb")
    (tmp_path / "series").write_text("10 20\n30 25\n")
    shutil.make_archive(str(tmp_path / "GCD_VMs"), "gztar", tmp_path, "series")
    command = "overcommit/placement_replay.py --seeds 1 --json"
    assert "evictions" in run(command, {"FOFOCA_TRACES": str(tmp_path)}, STEPS=4, WARM_UP_STEPS=2)


def test_overcommit_benchmark_runs(recordings):
    run(f"overcommit/rules.py {recordings} --days 1 --ours", CORES=1)


@pytest.mark.root
@pytest.mark.skipif(shutil.which("nft") is None, reason="no nft")
def test_gossip_comparison_runs():
    assert "host failure" in run("gossip/compare.py --agents 3 --rounds 1 --systems fofoca")


def test_cluster_size_benchmark_runs_on_forked_agents():
    command = f"queue/cluster_size.py --agents {FORK_ABOVE_NODES + 1} --tasks 100 --rounds 1 --idle 0.1"
    run(command, LIST_EVERY_S=0.5, QUIET_TIMEOUT_S=0)


def test_function_benchmark_runs(process_lab):
    variables = {"FOFOCA_LAB": process_lab["TINY_LAB_PROCESS"]}
    run("functions/compare.py", variables, MAP_CALLS=10, SUBMIT_CALLS=2, UPLOAD_MIB=1, PEERS=())


@pytest.mark.parametrize(
    ("command", "constants"),
    [
        ("queue/throughput.py --jobs 60 --rounds 1 --runtimes process", {"SETTLE_S": 0}),
        ("queue/single.py --rounds 1 --runtimes process", {"WARM_UP": 0}),
        ("queue/long_array.py --tasks 100", {}),
        ("queue/submissions.py --jobs 50 --connections 2 --rounds 1", {"BATCH": 5}),
        ("queue/pending.py --jobs 100 --seconds 0.2", {"PASSES": 2}),  # Last, because it leaves the lab full.
    ],
    ids=lambda value: value.split()[0] if isinstance(value, str) else "",
)
def test_benchmark_with_processes_runs(process_lab, command, constants):
    run(command, process_lab, **constants)


@pytest.mark.skipif(not has_etcd(), reason="no etcd")
@pytest.mark.root
def test_ledger_benchmark_runs():
    run("queue/ledgers.py --jobs 10 --connections 2", STARTS=1, SHORT=2, ARRAY=10)


@pytest.mark.lxc
@pytest.mark.parametrize(
    ("command", "constants"),
    [
        ("queue/throughput.py --jobs 4 --rounds 1 --runtimes lxc", {"SETTLE_S": 0}),
        ("queue/single.py --rounds 1 --runtimes lxc", {"WARM_UP": 0}),
        ("queue/workflows.py --jobs 2 --systems fofoca", {"WARM_UP_JOBS": 1, "SETTLE_S": 0}),
        ("cli/start.py --runs 1", {}),
        ("everyday/run.py --scale 0 --only 'list,cancel,array command'", {"GROWTH": 2, "SETTLE_S": 0}),
        ("queue/steps.py --steps 8 --calls 1", {"STARTS": 1}),
        ("queue/mpi_start.py --ranks 2 --rounds 1 --steps 1", {}),
        ("gateway/compare.py --only cold --starts 1 --at-once 2", {}),
        ("runtime/submit_to_running.py --rounds 1 --jobs 2", {"WARM_UP": 0, "REST_S": 0.1}),
        ("runtime/compare.py --rounds 1 --many 8 --ways lxc-execute,fofoca-runtime,fofoca-agents", {"WARM_UP": 0}),
        ("runtime/start_overhead.py --rounds 1", {}),
        ("runtime/scale.py --containers 8 --rounds 1", {"SAMPLES": 1}),
    ],
    ids=lambda value: value.split()[0] if isinstance(value, str) else "",
)
def test_benchmark_with_containers_runs(lxc_lab, command, constants):
    run(command, lxc_lab, **constants)


@pytest.mark.lxc
@pytest.mark.skipif(shutil.which("perf") is None, reason="no perf")
def test_profile_benchmark_runs(lxc_lab):
    run("queue/shares.py --jobs 4 --kinds lxc", lxc_lab)


@pytest.mark.lxc
@pytest.mark.skipif(shutil.which("restic") is None, reason="no restic")
def test_backup_benchmark_runs(lxc):
    assert "pause" in run("runtime/backups.py --mib 1 --files 10 --directories 2")


def test_chart_shows_each_comparison_with_both_figures():
    comparisons = [
        chart.Comparison("Tasks <1 s", 2000, "HyperQueue", 500, "tasks/s", higher_is_better=True),
        chart.Comparison("Start", 36, "lxc-execute", 28, "ms", higher_is_better=False),
    ]
    text = " ".join(ElementTree.fromstring(chart.draw(comparisons, "two cores")).itertext())
    assert "Fofoca 2,000 tasks/s, HyperQueue 500 tasks/s" in text
    assert "4.0\N{MULTIPLICATION SIGN}" in text
    assert "0.8\N{MULTIPLICATION SIGN}" in text
