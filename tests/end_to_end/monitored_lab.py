"""A lab that a real Prometheus monitors, and faults to inject into it.

    python -m tests.end_to_end.monitored_lab

This command injects one fault after another, which takes ten minutes. It prints the alerts that fired for each fault
and their delay.
"""

import json
import math
import re
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from urllib.parse import quote

from tests.end_to_end.command_line import CommandLine, eventually, lab_leftovers
from tests.end_to_end.small_disk import SmallDisk
from tests.waiting import remaining

RULES = Path(__file__).parents[2] / "packaging" / "prometheus"
PORT = 9090
SMALL = ("--image", "busybox", "--cpu", "10m", "--memory", "8M")
ON_N1, ON_N2, ON_N3 = (("--constraint", f"node=n{number}") for number in (1, 2, 3))
NODES = 4
AHEAD = "import time\nright = time.time\ntime.time = lambda: right() + 3600\n"
UNIFIED = Path("/sys/fs/cgroup/cgroup.controllers").exists()
THRASH_S = 30
HANG_ATTEMPTS = 4
QUIET_S = 40.0
"""How long alerts may keep firing after their fault is repaired."""


class AlertTiming(NamedTuple):
    """Shortened durations for the alert rules of packaging/prometheus. Count thresholds are lowered to match.

    `for_s` is how long a fault must last, `window_s` is the counting window, and `long_s` is the long-wait threshold.
    """

    for_s: int
    window_s: int
    long_s: int

    def rules(self) -> str:
        text = (RULES / "fofoca.rules.yml").read_text()
        for minutes, seconds in ((r"for: \d+m", f"for: {self.for_s}s"), (r"\[\d+m\]", f"[{self.window_s}s]")):
            text = re.sub(minutes, seconds, text)
        # These counts are meant for ten minutes. A busy host does not start so many containers in a short window.
        text = re.sub(r"\) (\+ 10|> 30)$", lambda match: f") {match[1][0]} 2", text, flags=re.MULTILINE)
        return re.sub(r"> (900|60)\b", f"> {self.long_s}", text)


class MonitoredLab:
    """A lab with a Prometheus server. n1 is never disturbed, and n2 has a small disk.

    An alert that concerns a single node is identified by its name followed by the node's name. An alert about
    the list of problems is followed by their kind.
    """

    def __init__(self, fofoca: CommandLine, directory: Path, timing: AlertTiming) -> None:
        self.fofoca = fofoca
        self.directory = directory
        self.timing = timing
        fofoca.ok("lab", "up", "--nodes", NODES, timeout_s=120)
        self.disk = SmallDisk(fofoca, "n2")
        record = json.loads((Path("/run") / f"fofoca-lab-{fofoca.lab}" / "lab.json").read_text())
        endpoints = {node["name"]: (node["loopback"], node["api_port"]) for node in record["nodes"]}
        prefix = endpoints["n1"][0].rpartition(".")[0]  # no node of this lab uses the prefix's last address
        self.url_of_n2 = f"http://{endpoints['n2'][0]}:{endpoints['n2'][1]}"
        self._url = f"http://{prefix}.254:{PORT}/api/v1"
        (directory / "fofoca.rules.yml").write_text(timing.rules())
        targets = [
            {"targets": [f"{host}:{port}"], "labels": {"instance": name}} for name, (host, port) in endpoints.items()
        ]
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["fofoca.rules.yml"],
            "scrape_configs": [{"job_name": "fofoca", "static_configs": targets}],
        }
        (directory / "prometheus.yml").write_text(json.dumps(config))  # JSON is valid YAML
        self._log = (directory / "log").open("wb")
        self._server = subprocess.Popen(
            ["prometheus", f"--config.file={directory}/prometheus.yml", f"--storage.tsdb.path={directory}/data",
             f"--web.listen-address={prefix}.254:{PORT}", "--log.level=error"],
            stdout=self._log, stderr=self._log,
        )  # fmt: skip

    def stop(self) -> None:
        self._server.terminate()
        self._server.wait(timeout=20)
        self._log.close()

    def all_agents_up(self) -> bool:
        """Return whether Prometheus can scrape all agents."""
        samples = self._query("query?query=sum(up)").get("result") or [{"value": [0, "0"]}]
        return bool(samples[0]["value"][1] == str(NODES))

    def fired(self, within_s: float) -> set[str]:
        """Return the alerts that fired in the last `within_s` seconds."""
        query = quote(f'last_over_time(ALERTS{{alertstate="firing"}}[{math.ceil(within_s)}s])')
        alerts = [series["metric"] for series in self._query(f"query?query={query}").get("result", [])]
        return {
            " ".join(filter(None, (alert["alertname"], alert.get("instance"), alert.get("kind")))) for alert in alerts
        }

    def _query(self, path: str) -> dict[str, Any]:
        try:
            with urllib.request.urlopen(f"{self._url}/{path}", timeout=5) as response:
                return dict(json.load(response)["data"])
        except OSError:
            return {}

    def submit(self, *words: object) -> None:
        self.fofoca.ok("submit", *SMALL, *words)

    def cancel_all(self) -> None:
        for job in self.fofoca.ok("jobs", "--json").json:
            if job["state"] in ("pending", "running"):
                self.fofoca("cancel", job["id"])


class Fault(NamedTuple):
    """A fault, the alerts that it must trigger, and the functions that inject and repair it."""

    description: str
    alerts: frozenset[str]
    inject: Callable[[MonitoredLab], object]
    repair: Callable[[MonitoredLab], object] = lambda lab: None


def _hang(lab: MonitoredLab) -> None:
    """Freeze n2's disk, first while the node writes to its ledger and then while it starts containers."""
    started_s = time.monotonic()

    def fires(alert: str) -> bool:
        return not remaining(lambda: {alert} - lab.fired(time.monotonic() - started_s), sum(lab.timing))

    with lab.disk.hanging(2 * lab.timing.long_s + 2):
        lab.submit(*ON_N2, "--", "sleep", 600)
    fires("FofocaLedgerSlow n2")  # Faster commits must not dilute the slow one before Prometheus has seen it.
    for _ in range(HANG_ATTEMPTS):  # the hang may begin before the first start or after the last one
        lab.submit(*ON_N2, "--array", "0-9", "--", "sleep", 600)
        with lab.disk.hanging(2 * lab.timing.long_s + 2):
            pass
        if fires("FofocaStartsSlow n2"):
            return


def _put_clock_ahead(lab: MonitoredLab) -> None:
    """Restart n4 with its clock an hour ahead."""
    (lab.directory / "sitecustomize.py").write_text(AHEAD)
    lab.fofoca.ok("lab", "kill", "--host", "n4")
    CommandLine(lab.fofoca.lab, {"PYTHONPATH": str(lab.directory)}).ok("lab", "start", "n4")


def _put_clock_right(lab: MonitoredLab) -> None:
    lab.fofoca.ok("lab", "kill", "--host", "n4")
    lab.fofoca.ok("lab", "start", "n4")


def _thrash(lab: MonitoredLab) -> None:
    """Submit a task that causes memory pressure.

    On cgroup v1 the task waits for its own pages to be written back. On cgroup v2 a memory limit throttles it.
    """
    if UNIFIED:
        words = ("--memory", "64M", "--memory-high", "8M", "--", "dd", "if=/dev/zero", "of=/dev/null", "bs=48M")
    else:
        write = "while :; do dd if=/dev/zero of=/x bs=1M count=64 conv=notrunc; done"
        words = ("--", "timeout", str(THRASH_S), "sh", "-c", write)
    lab.submit(*ON_N1, *words)


def _queue(lab: MonitoredLab) -> None:
    """Make the queue stall. Capacity becomes free for a pending job, but its home node cannot persist the placement."""
    words = (*SMALL, *ON_N3, "--cpu", 2, "--", "sleep", 600)
    before = lab.fofoca.submit(*words)
    eventually("the first job runs", lambda: lab.fofoca.job(before)["state"] == "running")
    waiting = lab.fofoca.submit("--node-api", lab.url_of_n2, *words)
    eventually(
        "the leader has the job", lambda: lab.fofoca.ok("job", "explain", waiting, "--json").json["position"] >= 0
    )
    with lab.disk.hanging(sum(lab.timing) + 8):
        lab.fofoca.ok("cancel", before)


FAULTS = {
    "fails": Fault(
        "a program that fails whenever it is run", frozenset({"FofocaTasksFail"}),
        lambda lab: lab.submit(*ON_N1, "--array", "0-39", "--", "false"),
    ),
    "crashes": Fault(
        "a service that crashes as soon as it is started", frozenset({"FofocaTasksRestart"}),
        lambda lab: lab.submit(
            *ON_N1, "--kind", "service", "--array", "0-19", "--restart-backoff", "1s", "--", "false"
        ),
        MonitoredLab.cancel_all,
    ),
    "hangs": Fault(
        "a disk that hangs", frozenset({"FofocaLedgerSlow n2", "FofocaStartsSlow n2"}), _hang, MonitoredLab.cancel_all
    ),
    "cut": Fault(
        "a network that is cut in two", frozenset({"FofocaClusterSplit", "FofocaCritical host-unreachable"}),
        lambda lab: lab.fofoca.ok("lab", "cut", "n4"), lambda lab: lab.fofoca.ok("lab", "heal"),
    ),
    "killed": Fault(
        "an agent that is killed", frozenset({"FofocaAgentDown n4"}),
        lambda lab: lab.fofoca.ok("lab", "kill", "n4"),
        lambda lab: lab.fofoca.ok("lab", "start", "n4"),
    ),
    "full": Fault(
        "a container that fills a disk", frozenset({"FofocaCritical node-unfit"}),
        lambda lab: lab.submit(*ON_N2, "--", "sh", "-c", "cat /dev/zero >/fill; sleep 600"),
        MonitoredLab.cancel_all,
    ),
    "thrashes": Fault(
        "a task that has too little memory", frozenset({"FofocaMemoryPressure n1"}), _thrash, MonitoredLab.cancel_all
    ),
    "lost": Fault(
        "a host that is lost", frozenset({"FofocaCritical host-unreachable", "FofocaAgentDown n3"}),
        lambda lab: lab.fofoca.ok("lab", "kill", "--host", "n3"),
        lambda lab: lab.fofoca.ok("lab", "start", "n3"),
    ),
    "clock": Fault(
        "a clock that is an hour ahead", frozenset({"FofocaCritical node-unfit"}), _put_clock_ahead, _put_clock_right
    ),
    "queue": Fault(
        "a job that has room and does not start", frozenset({"FofocaQueueStuck"}), _queue, MonitoredLab.cancel_all
    ),
}  # fmt: skip


@contextmanager
def monitored_lab(fofoca: CommandLine, directory: Path, timing: AlertTiming) -> Iterator[MonitoredLab]:
    try:
        lab = MonitoredLab(fofoca, directory, timing)
        try:
            eventually("all agents are scraped", lab.all_agents_up)
            yield lab
        finally:
            lab.stop()
    finally:
        fofoca("lab", "down")


def main() -> None:
    fofoca = CommandLine("watched")
    timing = AlertTiming(for_s=10, window_s=30, long_s=5)
    with TemporaryDirectory() as directory, monitored_lab(fofoca, Path(directory), timing) as lab:
        for fault in FAULTS.values():
            print(f"{fault.description}: {', '.join(_observe_alerts(lab, fault)) or 'nothing tells of it'}", flush=True)
    print(*lab_leftovers("watched"), sep="\n")


def _observe_alerts(lab: MonitoredLab, fault: Fault) -> list[str]:
    """Inject a fault, and return the alerts that fired with their delays.

    Keep observing for a while to catch unexpected alerts.
    """
    before = lab.fired(2)
    started_s = time.monotonic()
    seen = dict[str, float]()
    fault.inject(lab)

    def has_observed_enough() -> bool:
        age_s = time.monotonic() - started_s
        for alert in lab.fired(age_s) - before:
            seen.setdefault(alert, age_s)
        return age_s > (QUIET_S if fault.alerts <= set(seen) else 2 * QUIET_S)

    eventually("the observation ends", has_observed_enough)
    fault.repair(lab)
    remaining(lambda: lab.fired(2), QUIET_S)
    missing = [f"NOT {alert}" for alert in sorted(fault.alerts - set(seen))]
    return [*(f"{alert} after {age_s:.0f} s" for alert, age_s in seen.items()), *missing]


if __name__ == "__main__":
    main()
