"""Test the alerts in packaging/prometheus with promtool, and with a real Prometheus that monitors a lab."""

import json
import re
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from tests.end_to_end.command_line import CommandLine, eventually
from tests.end_to_end.metrics_extrapolation import alerts_after_an_hour, extrapolate_hour, names, scrape
from tests.end_to_end.monitored_lab import FAULTS, RULES, SMALL, AlertTiming, monitored_lab
from tests.waiting import remaining

DASHBOARD = Path(__file__).parents[2] / "packaging" / "grafana" / "fofoca.json"
needs_prometheus = pytest.mark.skipif(shutil.which("promtool") is None, reason="tools/prepare-host installs prometheus")


@needs_prometheus
def test_each_alert_fires_for_its_fault_and_none_when_healthy() -> None:
    names = set(re.findall(r"alert: (\w+)", (RULES / "fofoca.rules.yml").read_text()))
    tested = (RULES / "fofoca.rules.test.yml").read_text()
    assert names
    assert all(f'alertname="{name}"' in tested and f"alertname: {name}," in tested for name in names)
    done = subprocess.run(
        ["promtool", "test", "rules", "fofoca.rules.test.yml"], cwd=RULES, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    subprocess.run(["promtool", "check", "config", RULES / "prometheus.yml"], check=True, capture_output=True)


def test_alerts_and_dashboard_use_existing_metrics() -> None:
    """Each metric must come from `NodeCollector`, apart from the suffixes that Prometheus adds."""
    source = "".join(path.read_text() for path in (RULES.parents[1] / "node").rglob("*.py"))
    source += (RULES.parents[1] / "scheduler" / "core" / "counts.py").read_text()
    for text in ((RULES / "fofoca.rules.yml").read_text(), DASHBOARD.read_text()):
        for name in set(re.findall(r"\bfofoca_([a-z_]+)", text)):
            plain = re.sub(r"_(total|bucket|sum|count)$", "", name)
            by_table = re.fullmatch(r"node_(capacity|allocatable|committed|used)_(cpu_cores|memory_bytes)", plain)
            assert by_table or f'"{plain}"' in source or f'"fofoca_{plain}"' in source, name
    assert len(json.loads(DASHBOARD.read_text())["panels"]) >= 8


@needs_prometheus
@pytest.mark.lxc
@pytest.mark.root
@pytest.mark.slow
def test_full_cluster_or_broken_user_program_does_not_page_the_operator(fofoca: CommandLine, tmp_path: Path) -> None:
    """Neither a full cluster nor one user's broken program pages the operator."""
    fofoca.ok("lab", "up", "--nodes", 2)
    record = json.loads((Path("/run") / f"fofoca-lab-{fofoca.lab}" / "lab.json").read_text())
    nodes = {node["name"]: f"{node['loopback']}:{node['api_port']}" for node in record["nodes"]}

    def alerts() -> dict[str, str]:
        return alerts_after_an_hour(extrapolate_hour(nodes), tmp_path)

    def waiting() -> bool:
        counts = fofoca.job(full)["counts"]
        cores = sum(node["allocatable"]["cpu_milli"] // 1000 for node in fofoca.ok("nodes", "--json").json)
        return counts.get("running", 0) == cores and counts.get("pending", 0) > 0

    try:
        assert alerts() == {}
        broken = fofoca.submit(*SMALL, "--array", "0-999%4", "--", "false")
        eventually("it fails", lambda: fofoca.job(broken)["counts"].get("failed", 0) > 3)
        assert alerts() == {"FofocaTasksFail": "ticket"}
        fofoca.ok("cancel", broken)
        ends_unix_s = int(time.time()) + 20
        serves = f"[ $(date +%s) -lt {ends_unix_s} ] || exit 3; sleep $(({ends_unix_s} - $(date +%s))); exit 3"
        fofoca.ok("service", "deploy", "web", "--replicas", 2, *SMALL, "--", "sh", "-c", serves)
        eventually("none of two is there", lambda: not fofoca.ok("service", "show", "web", "--json").json["ready"])
        eventually("its keeper tells it", lambda: alerts().get("FofocaServiceDown") == "page")
        fofoca.ok("service", "rm", "web")
        full = fofoca.submit("--image", "busybox", "--cpu", 1, "--memory", "8M", "--array", "0-99", "--", "sleep", 600)
        eventually("the cluster is full", waiting)
        assert alerts() == {}
        queried_metrics = re.findall(
            r"\bfofoca_[a-z_]+", (RULES / "fofoca.rules.yml").read_text() + DASHBOARD.read_text()
        )
        assert set(queried_metrics) - names(scrape(nodes)) == {"fofoca_node_gpu_utilization_ratio"}  # It has no GPU.
    finally:
        fofoca("lab", "down")


@needs_prometheus
@pytest.mark.lxc
@pytest.mark.root
@pytest.mark.slow
def test_real_prometheus_alerts_on_lab_faults(fofoca: CommandLine, tmp_path: Path) -> None:
    """Inject the faults together, except that the queue's comes first, because it is stuck only while nothing is
    placed.
    """
    with monitored_lab(fofoca, tmp_path, AlertTiming(for_s=1, window_s=10, long_s=1)) as lab:
        started_s = time.monotonic()

        def unfired_alerts(*names: str) -> set[str]:
            wanted = set[str]().union(*(FAULTS[name].alerts for name in names))
            return wanted - lab.fired(time.monotonic() - started_s)

        first = ("cut", "queue")
        second = ("hangs", "fails", "crashes", "lost", "full", "thrashes")
        assert all(unfired_alerts(name) for name in first + second)
        for name in first:
            FAULTS[name].inject(lab)
        eventually("the queue is said to be stuck", lambda: not unfired_alerts("queue"))
        for name in second:
            FAULTS[name].inject(lab)
        assert remaining(lambda: unfired_alerts(*first, *second)) == []
