"""A site of four real agents with partitions, GPUs, overcommit and a long queue, for the console's tests and benchmark.

Every job of interest is older than the backlog, so a view of the newest jobs misses it.
"""

import json
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.end_to_end.agents import Agents
from tests.end_to_end.browser import Browser
from tests.waiting import HANG_S, eventually

MIB = 1 << 20
RESOURCES = {
    "n1": 'cpu_milli = 4000\nmemory_bytes = "4G"',
    "n2": 'cpu_milli = 4000\nmemory_bytes = "4G"',
    "n3": 'cpu_milli = 16000\nmemory_bytes = "8G"\nextra = { gpu = "4" }',
    "n4": 'cpu_milli = 2000\nmemory_bytes = "256M"\novercommit_memory = 4.0',
}
PARTITIONS = {"n1": "batch", "n2": "batch", "n3": "gpu", "n4": "shared"}
ACCOUNTS = {"ana": "physics", "ben": "physics", "carla": "biology", "dev": "biology"}
OPERATOR = "olga"
BATCH_JOBS = 250
SMALL = {"cpu_milli": 100, "memory_bytes": 8 * MIB}
SLEEP = ["sleep", "3600"]
SWEEP = """[ -e "$0" ] || case $FOFOCA_TASK_INDEX in
1|2|3) echo input file is missing >&2; exit 1;;
4|5) echo matrix is singular >&2; exit 1;;
esac"""
"""A script whose tasks fail for two causes, until the file that is its argument exists."""
IS_LOADED = "document.getElementById('fresh')?.innerText.startsWith('as of')"


class BusySite:
    """The site's agents and jobs. `jobs` has the IDs by name, and `backlog` counts the waiting jobs named "bulk"."""

    def __init__(self, agents: Agents) -> None:
        self.agents = agents
        self.jobs: dict[str, int] = {}
        self.backlog = 0
        self.sweep_fix = agents.directory / "fixed"
        roles = dict.fromkeys(ACCOUNTS, "user") | {OPERATOR: "operator", "admin": "admin"}
        self._tokens = {user: agents.tokens.create(user, role, time.time()) for user, role in roles.items()}

    def request(self, user: str, method: str, path: str, body: Any = None, node: str = "n1") -> Any:
        data = None if body is None else json.dumps(body).encode()
        headers = {"authorization": f"Bearer {self._tokens[user]}"}
        request = urllib.request.Request(self.agents[node].url + path, data, headers, method=method)
        with urllib.request.urlopen(request, timeout=HANG_S) as response:
            return json.load(response)

    def log_in(self, browser: Browser, user: str) -> None:
        browser.open(f"{self.agents['n2'].url}/console/#login={self._tokens[user]}")
        browser.until_text(user, "#who")
        browser.until(IS_LOADED)

    def _submit(self, user: str, name: str, state: str, partition: str = "batch", **fields: Any) -> None:
        self.jobs[name] = self.request(user, "POST", "/v1/jobs", _job(name, partition) | fields)["id"]
        self._wait(name, state)

    def _wait(self, name: str, state: str) -> None:
        path = f"/v1/jobs/{self.jobs[name]}?count=0"
        eventually(f"{name} is {state}", lambda: self.request(OPERATOR, "GET", path)["state"] == state)

    def configure(self) -> None:
        settings: dict[str, Any] = {}
        for name in PARTITIONS.values():
            settings[f"partition/{name}"] = {"constraints": [f"part={name}"], "default": name == "batch"}
        for user, account in ACCOUNTS.items():
            settings.setdefault(f"account/{account}", {"users": [OPERATOR]})["users"].append(user)
            settings[f"user/{user}"] = {"account": account}
        for path, fields in settings.items():
            self.request("admin", "PUT", f"/v1/settings/{path}", fields)
        eventually("n2 has the settings", lambda: len(self.agents["n2"].get("/v1/settings")) >= len(settings))

    def start_work(self) -> None:
        """Fill the partitions batch and gpu. The partition shared keeps capacity for small jobs."""
        sweep = ["sh", "-c", SWEEP, str(self.sweep_fix)]
        self._submit("ana", "sweep", "failed", "shared", argv=sweep, array="0-11", **SMALL)
        self._submit("ana", "survey", "succeeded", argv=["true"], array="1-20", constraints=["node=n2"])
        steps = {
            "fetch": {"job": _job("fetch", "shared") | SMALL | {"argv": ["true"]}},
            "align": {"job": _job("align", "shared") | SMALL, "needs": ["fetch"]},
            "report": {"job": _job("report", "shared") | SMALL, "needs": ["align"]},
        }
        self.jobs |= self.request("ana", "POST", "/v1/workflows", {"jobs": steps})["jobs"]
        self._wait("align", "running")
        self.request("ana", "PUT", "/v1/services/shop", {"argv": SLEEP, "queueing": {"partition": "shared"}, **SMALL})
        hold_memory = [sys.executable, "-Sc", f"import signal; data = b'x' * {190 * MIB}; signal.pause()"]
        self._submit("dev", "hungry", "running", "shared", argv=hold_memory, cpu_milli=100, memory_bytes=220 * MIB)
        self._submit("ben", "climate", "running", array="1-4", cpu_milli=2000)
        self._submit("carla", "training", "running", "gpu", extra={"gpu": 4})
        self._submit("carla", "finetune", "pending", "gpu", extra={"gpu": 1})
        self._submit("ana", "next-in-line", "pending")
        self._submit("ana", "runner-up", "pending")
        self._submit("ana", "too-large", "pending", cpu_milli=900_000)

    def add_backlog(self, count: int) -> None:
        """Submit `count` jobs, a multiple of 4, in equal parts for all users. Those of carla wait for GPUs."""
        for user, home in zip(ACCOUNTS, ("n1", "n2", "n1", "n2"), strict=True):
            job = _job("bulk", "gpu") | {"extra": {"gpu": 1}} if user == "carla" else _job("bulk", "batch")
            job["priority"] = -100  # Fair share must not move these jobs to the front.
            for remaining in range(count // len(ACCOUNTS), 0, -BATCH_JOBS):
                self.request(user, "POST", "/v1/jobs", [job] * min(BATCH_JOBS, remaining), home)
        self.backlog += count
        path = "/v1/queue?count=0"
        eventually("all jobs are queued", lambda: self.request(OPERATOR, "GET", path)["waiting"] >= self.backlog + 3)

    def views(self) -> list[str]:
        """Return every page of the console. The user ana may open all of them."""
        return [
            "cluster", "cluster?as=table", "cluster/n3", "capacity", "usage", "operations",
            "queue/waiting", f"queue/waiting?first={self.backlog // 5}", "queue/running", "queue/ended", "queue/all",
            "queue/all?filter=survey", "queue/all?sort=name", f"jobs/{self.jobs['runner-up']}",
            f"jobs/{self.jobs['sweep']}", "submit", "workflows", f"workflows/{self.jobs['fetch']}", "schedules",
            "timeline", "services", "services/ana/shop", "containers", "projects", "sites", "ingress",
            "volumes", "backups", "images",
        ]  # fmt: skip


def _job(name: str, partition: str) -> dict[str, Any]:
    size = {"cpu_milli": 1000, "memory_bytes": 64 * MIB, "time_limit_s": 1800}
    return {"name": name, "argv": SLEEP, "queueing": {"partition": partition}, **size}


def visit(browser: Browser, view: str) -> None:
    """Open a view of the console, and wait for its data."""
    browser.run(f"history.pushState(null, '', {json.dumps(f'#/{view}')}); dispatchEvent(new Event('hashchange'))")
    browser.until(IS_LOADED)


@contextmanager
def busy_site(directory: Path, backlog: int) -> Iterator[BusySite]:
    agents = Agents(directory, len(RESOURCES), PARTITIONS, resources=RESOURCES, fails_fast=False)
    agents.admit_all_users()
    try:
        agents.start()
        site = BusySite(agents)
        site.configure()
        site.start_work()
        site.add_backlog(backlog)
        yield site
    finally:
        agents.end()
