"""A fake cluster that serves the console's page with canned API responses.

It covers cases that no test machine could run, such as 200 nodes with some failures, or an array of 100,000 tasks.
"""

import json
import math
import random
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import TracebackType
from typing import Any
from urllib.parse import parse_qs, urlsplit

import msgspec

from cluster.problems.facts import Facts, HostFacts, Workload
from cluster.problems.rules import find_problems
from node.driver.trends import SPANS
from node.features.console.serving import HEADERS, INDEX, PAGE, PREFIX, TYPES
from tests.end_to_end.canned_overviews import STEPS, WORKFLOW, capacity, overview, search, timeline, workflow
from tests.end_to_end.canned_workloads import workloads

GIB = 1 << 30
CORES = 64
MEMORY_GIB = 256
PER_RACK = 20
LARGE, FAILED_TASKS = 12001, (237, 40_404, 99_999)
"""The ID of an array job with 100,000 tasks, and the indices of its failed tasks."""
VIEWS = (
    "cluster", "cluster?as=table", "cluster?as=promises", "cluster/n1", "cluster/n3", "queue/waiting", "queue/ended",
    f"jobs/{LARGE}", "jobs/13001", "submit", "timeline", "workflows", f"workflows/{WORKFLOW}", "services",
    "services/ana/crash-loop", "containers", "sites", "schedules", "volumes", "images", "usage",
    "projects", "operations", "ingress", "backups", "capacity", "hours?user=ana",
)  # fmt: skip
"""Every page of the console, for a cluster of four nodes."""


class CannedCluster:
    """A context manager that serves the page and the canned responses on loopback, at `url`."""

    def __init__(self, nodes: int) -> None:
        self.responses = _CannedResponses(nodes)
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), _handler(self.responses))
        self.url = f"http://127.0.0.1:{self._server.server_port}{PREFIX}"

    def __enter__(self) -> CannedCluster:
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.responses.silent.clear()
        self._server.shutdown()
        self._server.server_close()


class _CannedResponses:
    """The API responses of a fake node, by path."""

    def __init__(self, nodes: int) -> None:
        self.now = time.time()
        self.silent = threading.Event()
        """While this event is set, API requests hang."""
        rng = random.Random(nodes)
        self.nodes = [_node(number, nodes, rng) for number in range(1, nodes + 1)]
        self.names = [node["name"] for node in self.nodes]
        self.jobs = self._make_jobs(rng)
        self.workloads = workloads(self.names, self.now)
        self.role = "admin"
        self.reason = {"kind": "short", "text": "cpu short on 2 of 4 nodes: asks 50m, 0m free at best"}
        """The reason why each pending job is waiting."""
        self.not_found: set[str] = set()
        """The API paths that respond with status 404."""
        self.requests: list[str] = []
        """The paths of the API requests received so far."""
        self.queries: list[tuple[str, dict[str, str]]] = []

    def _make_jobs(self, rng: random.Random) -> list[dict[str, Any]]:
        jobs = [
            self._job(LARGE, "nightly-tests", "failed", {"succeeded": 100_000 - len(FAILED_TASKS), "failed": 3}),
            self._job(13001, "crash-loop", "pending", {"pending": 1}, "resources"),
            self._job(14001, "train-gpu", "pending", {"pending": 4}, "resources"),
            self._job(15001, "step-2-merge", "pending", {"pending": 1}, "dependency"),
            self._job(16001, "nightly-backup", "pending", {"pending": 1}, "hold"),
            self._job(17001, "thesis-figures", "failed", {"failed": 1}),
            self._job(18001, "genome-assembly", "pending", {"pending": 1}, "resources"),
        ]
        jobs[0]["asked"]["array"] = "0-99999"
        jobs[-1]["asked"]["cpu_milli"] = 128_000
        jobs[-1]["unschedulable"] = "the job requests 128 cores, and the largest node has 64"
        for number, (name, state, needs) in enumerate(STEPS):
            jobs.append(self._job(WORKFLOW + number, name, state, {state: 1}))
            jobs[-1]["asked"] |= {"workflow": "a1", "after": [f"afterok:{WORKFLOW + offset}" for offset in needs]}
        free = {node["name"]: node["committed"]["cpu_milli"] for node in self.nodes if node["state"] == "alive"}
        for number in range(20, 60):
            jobs.append(self._job(number * 1000 + 1, f"simulate-{number}", "running", {"running": 1}))
            node = max(free, key=free.__getitem__)
            started = self.now - rng.randrange(60, 3500)
            cores = rng.choice((1, 2, 2, 4, 12) if number < 50 else (1,))
            free[node] -= 1000 * cores
            jobs[-1]["started_unix_s"] = started
            jobs[-1]["asked"] |= {"cpu_milli": 1000 * cores, "memory_bytes": 4 * cores * GIB, "time_limit_s": 3600}
            jobs[-1]["listed"] = [{**self._task(0, "running"), "node": node, "started_unix_s": started}]
        return jobs[::-1]

    def _job(self, number: int, name: str, state: str, tasks: dict[str, int], waits_for: str = "") -> dict[str, Any]:
        ended = self.now - 600 if state in ("failed", "succeeded") else 0.0
        spec = {"command": ["./run", "--all"], "image": "debian:13", "cpu_milli": 2000, "memory_bytes": 4 * GIB}
        spec["memory_per_cpu_bytes"] = 2 * GIB
        return {
            "id": number, "name": name, "home": self.names[0], "owner": ("ben", "ana", "carla")[number % 3],
            "state": state, "submitted_unix_s": self.now - 4000 + number / 100, "tasks": tasks, "frozen": 0,
            "unhealthy": 0, "started_unix_s": 0.0, "ended_unix_s": ended, "waits_for": waits_for, "why": "",
            "asked": spec, "listed": [], "partition": "batch" if number % 7 else "long",
        }  # fmt: skip

    def _task(self, index: int, state: str) -> dict[str, Any]:
        code = {"succeeded": 0, "failed": 1}.get(state)
        result = None if code is None else {
            "exit_code": code, "signal": None, "oom_killed": False, "timed_out": False, "error": None,
            "memory_peak_bytes": 3 * GIB, "cpu_ns": 124 * 10**9, "started_unix_s": self.now - 700,
            "ended_unix_s": self.now - 600, "unhealthy": "", "last_lines": "",
        }  # fmt: skip
        return {
            "index": index, "state": state, "node": self.names[index % len(self.names)], "attempt": 1,
            "exit_code": code, "reason": "exit code 1" if code else "", "addresses": [], "ports": [], "health": "",
            "health_reason": "", "frozen": False, "started_unix_s": self.now - 700, "result": result, "previous": [],
        }  # fmt: skip

    def answer(self, path: str, query: dict[str, str]) -> Any:
        words = path.strip("/").split("/")[1:]
        self.requests.append(path)
        self.queries.append((path, query))
        if words[0] == "services" and len(words) > 1:
            return next(service for service in self.workloads["services"] if service["name"] == words[1])
        if words[0] == "containers" and len(words) > 1:
            return self._applications()["containers"][0]
        if words == ["cluster", "problems"]:
            return self._problems()
        if words[0] == "search":
            return search(self.jobs, query)
        if words[0] == "timeline":
            return timeline(self.nodes, self.now, query)
        if words[0] == "workflows":
            return workflow(self.now) if words[1:] else {"total": 1, "workflows": [workflow(self.now)]}
        if words == ["usage", "hours"]:
            counters = ("cpu_ms", "memory_kib_s", "memory_peak_bytes", "requests", "received_bytes", "sent_bytes")
            return [
                {"unix_s": (self.now // 3600 - ago) * 3600, "kills": ago % 2, **dict.fromkeys(counters, 9000 * ago)}
                for ago in range(20, 0, -1)
            ]
        if words[0] == "trends":
            return self._trends(query)
        if words[0] == "nodes" and len(words) > 1:
            return self._tasks_on(words[1])
        if words[0] == "jobs" and len(words) > 1:
            return self._one_job(int(words[1]), words[2:], query)
        return {
            "version": {"version": "1", "node": self.names[0], "cluster": "lab", "user": "admin", "role": self.role},
            "nodes": self.nodes,
            "cluster": {"protected": True, "hosts_that_may_be_lost": 1, "members": []},
            "jobs": self._filter_jobs(query),
            "queue": {"jobs": [{"job": 14001, "start_in_s": 5400, "earliest_in_s": 1800, "latest_in_s": 9000}]},
            "overview": overview(self.jobs, self.nodes),
            "capacity": capacity(self.nodes),
            "settings": [{"kind": "partition", "name": name} for name in ("batch", "long")],
            **self.workloads,
            **self._applications(),
            "events": [*self._events(query)],
            "images": [],
            "usage": self._usage(),
        }.get(words[0])  # fmt: skip

    def _problems(self) -> Any:
        hosts = [
            HostFacts(name=node["name"], state="running" if node["state"] == "alive" else "failed",
                      trouble=node["trouble"], is_unfit=bool(node["trouble"]))
            for node in self.nodes
        ]  # fmt: skip
        services, schedules = [Workload("ana", "crash-loop")], [Workload("ana", "backup")]
        return msgspec.to_builtins(
            find_problems(Facts(hosts=hosts, down_services=services, failing_schedules=schedules))
        )

    def _applications(self) -> dict[str, list[dict[str, Any]]]:
        owned = {"name": "shop", "owner": "ana"}
        node = self.names[0]
        return {
            "containers": [{**owned, "state": "running", "started": True, "node": node, "address": "10.77.1.2",
                            "image": "debian:13", "size_bytes": GIB, "snapshots": ["snap0"]}],
            "projects": [{**owned, "version": 2, "versions": [{"number": 1}, {"number": 2}],
                          "services": self.workloads["services"][:2]}],
            "operations": [{"id": "144ab23e6c", "owner": "ana", "kind": "move", "subject": "shop", "state": "running",
                            "node": node, "step": 2, "steps": 5, "doing": "stop shop", "error": None,
                            "created_unix_s": self.now, "finished_unix_s": None}],
            "host-names": [{"host": "shop.example", "path": "", "owner": "ana", "service": "shop", "port": 8000,
                            "shadowed": False, "certificate": "valid", "issuer": "acme", "expires_unix_s": self.now}],
            "volume-backups": [{**owned, "state": "late", "every_s": 900, "keep": "24h,7d", "repository": node,
                                "nodes": self.names[:2], "note": "",
                                "latest": {"unix_s": self.now - 7200}, "error": ""}],
        }  # fmt: skip

    def _tasks_on(self, name: str) -> list[dict[str, Any]]:
        """Return tasks that fill the node's committed CPU: those of the listed jobs, and then those of an array."""
        node = self.nodes[self.names.index(name)]
        rng = random.Random(name)
        jobs = [job for job in self.jobs if any(task["node"] == name for task in job["listed"])]
        requests = [(job["id"], job["name"], job["asked"]["cpu_milli"]) for job in jobs]
        rest = node["committed"]["cpu_milli"] - sum(cpu_milli for _, _, cpu_milli in requests)
        requests += [(20001, "sweep", 8000)] * (rest // 8000)
        share = node["used"]["cpu_milli"] / node["committed"]["cpu_milli"]
        return [{
            "job": job, "index": index, "attempt": 1, "name": job_name, "owner": "ana", "ended": "",
            "started_unix_s": self.now - 700, "cpu_milli": cpu_milli, "memory_bytes": cpu_milli * 4 * GIB // 1000,
            "used_cpu_milli": int(cpu_milli * share * rng.uniform(0.5, 1.5)),
            "used_memory_bytes": int(cpu_milli * 4 * GIB / 1000 * min(1.0, share * rng.uniform(0.7, 1.3))),
        } for index, (job, job_name, cpu_milli) in enumerate(requests)]  # fmt: skip

    def _filter_jobs(self, query: dict[str, str]) -> list[dict[str, Any]]:
        states = query.get("state", "").split(",")
        ids = query.get("ids", "").split(",")
        jobs = [
            job for job in self.jobs
            if (states == [""] or job["state"] in states) and (ids == [""] or str(job["id"]) in ids)
        ]  # fmt: skip
        return jobs[: int(query.get("limit", 10_000))]

    def _events(self, query: dict[str, str]) -> list[dict[str, Any]]:
        kinds = ["node.joined", "node.lost", "node.back", "task.started"]
        if "kind" in query:
            kinds = ["task.restarted"] * 6 + ["task.lost"] * ("task.lost" in query["kind"])
        return [{
            "id": f"{number}.n1", "unix_s": self.now - 800 + 100 * number, "kind": kind, "source": self.names[0],
            "text": {"task.restarted": "restarted: exit code 1"}.get(kind, kind.split(".")[1]),
            "job": 13001 if kind.startswith("task") else None,
        } for number, kind in enumerate(kinds)]  # fmt: skip

    def _trends(self, query: dict[str, str]) -> dict[str, Any]:
        """Return trends that lead up to the current state, with a gap of some minutes when the agent was down.

        Nodes that are now failed count as alive in the older steps.
        """
        step_s, count = SPANS[query.get("span", "hours")]
        last = int(self.now // step_s)
        nodes = [node for node in self.nodes if query.get("node", node["name"]) == node["name"]]
        alive = [node for node in nodes if node["state"] == "alive"] or nodes
        steps = []
        for number in range(last - count + 1, last + 1):
            age = (last - number) / count
            if 0.4 < age < 0.44:
                continue
            share = 1 - 0.25 * abs(math.sin(5 * age)) - 0.05 * abs(math.sin(60 * age))
            waiting = round(4 + 50 * max(0.0, 0.5 - 4 * abs(age - 0.2)))
            steps.append({
                "unix_s": number * step_s, "nodes": len(alive), "containers": len(alive) * 12 * share,
                "permitted": _sum(nodes if age > 0.15 else alive, "allocatable", 1.0),
                "committed": _sum(alive, "committed", share), "used": _sum(alive, "used", share),
                "waiting": waiting, "oldest_wait_s": int(3900 * (1 - age)),
                "ended": int(3 * share * len(alive)), "failed": len(alive) if 0.1 < age < 0.16 else 0,
            })  # fmt: skip
        return {"node": query.get("node", ""), "step_s": step_s, "steps": steps}

    def _usage(self) -> list[dict[str, Any]]:
        counters = ("run_ms", "core_ms", "memory_mib_s", "charged_ms", "cpu_ms")
        days = [time.strftime("%Y-%m-%d", time.gmtime(self.now - 86_400 * ago)) for ago in range(14, -1, -1)]
        return [
            {"day": day, "account": "physics", "user": "ana", "job": None, "name": "", "attempts": 40, "succeeded": 38,
             **dict.fromkeys(counters, 3600000 * (1 + number % 5)), "extra_ms": {"gpu": 1_800_000}}
            for number, day in enumerate(days)
        ]  # fmt: skip

    def _one_job(self, number: int, verb: list[str], query: dict[str, str]) -> Any:
        job = next(job for job in self.jobs if job["id"] == number)
        failure = None
        if job["state"] == "failed":
            failure = {"task": FAILED_TASKS[0], "attempt": 1, "node": self.names[1], "reason": "exit code 1",
                       "unix_s": self.now - 600, "exit_code": 1, "signal": None,
                       "last_lines": "test_totals: expected 17, got 16\nFAILED (failures=1)\n"}  # fmt: skip
        if verb == ["failures"]:
            group = {"count": 3, "reason": "exit code 1", "last_line": "FAILED test_totals", "lines_differ": False,
                     "node_count": 2, "nodes": self.names[:2], "examples": FAILED_TASKS}  # fmt: skip
            return {"count": 3, "groups": [group], "ungrouped": 0}
        if verb == ["summary"]:
            used = {"tasks": 12, "cpu_milli": 1200, "cpu_milli_max": 1700, "memory_bytes": GIB, "memory_bytes_max": GIB}
            return {"nodes": 0, "running": None, "finished": used if job["state"] != "pending" else None}
        if verb == ["usage"]:
            return [{
                "start_unix_s": self.now - 700 + step, "end_unix_s": self.now - 699 + step,
                "cpu_milli": int(1200 + 500 * math.sin(step / 6)), "memory_bytes": min(step + 5, 60) * 3 * GIB // 60,
            } for step in range(100)]  # fmt: skip
        if verb == ["explain"]:
            waits = [self.reason]
            return {"id": number, "state": job["state"], "pending_tasks": 1,
                    "summary": "1 task waiting: cpu is short on 2 of 4 nodes",
                    "reasons": waits if job["state"] == "pending" else [], "position": None, "waiting": 4,
                    "start_in_s": None, "leader": self.names[0], "tasks": [], "last_failure": failure}  # fmt: skip
        first = int(query.get("first", 0))
        count = int(query.get("count", 10_000))
        states = query.get("state", "").split(",")
        total = sum(job["tasks"].values())
        indices = FAILED_TASKS if states != [""] and number == LARGE else range(total)
        other = {LARGE: "succeeded"}.get(number, job["state"])
        tasks = [self._task(index, "failed" if number == LARGE and index in FAILED_TASKS else other)
                 for index in indices[first : first + count]]  # fmt: skip
        return {**job, "counts": job["tasks"], "tasks": tasks, "last_failure": failure, "runs": []}


def _amounts(nodes: float) -> dict[str, int]:
    return {"cpu_milli": int(CORES * 1000 * nodes), "memory_bytes": int(MEMORY_GIB * GIB * nodes)}


def _sum(nodes: list[dict[str, Any]], part: str, share: float) -> dict[str, int]:
    return {unit: int(share * sum(node[part][unit] for node in nodes)) for unit in _amounts(1)}


def _node(number: int, total: int, rng: random.Random) -> dict[str, Any]:
    rack = (number - 1) // PER_RACK + 1
    share = rng.choice((0.2, 0.5, 0.8, 0.9, 1.0))
    used = rng.random()
    whole = _amounts(1)
    few = total < PER_RACK
    return {
        "name": f"n{number}" if few else f"gpu-rack{rack:02}-{number:03}", "number": number,
        "state": "failed" if number in (3, 90, 143) else "alive", "capacity": whole, "allocatable": whole,
        "committed": _amounts(share), "used": _amounts(share * used), "overcommit": {"cpu": share, "memory": share},
        "permitted": {"cpu": 1.5, "memory": 1.0}, "containers": int(share * 20), "learns": ["cpu"], "sure": 1.0,
        "peak": _amounts(share * (1 + used) / 2), "pressure": {"cpu": used / 2, "memory": 0.0, "io": 0.0},
        "labels": {"arch": "x86_64", "max.pids": "4096", **({} if few else {"rack": f"rack{rack:02}"})},
        "leader": number == 1, "address": f"10.78.0.{number}:8642",
        "accepting": number not in (4, 55, 56), "draining": False, "orphans": {},
        "condition": {4: "cordoned", 55: "cordoned", 56: "cordoned", 120: "unhealthy"}.get(number, ""),
        "trouble": "its disk is full" if number == 120 else "",
    }  # fmt: skip


def _handler(responses: _CannedResponses) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            url = urlsplit(self.path)
            if url.path.startswith(PREFIX):
                file = PAGE / (url.path.removeprefix(PREFIX) or INDEX)
                self._send(file.read_bytes() if file.is_file() else b"", TYPES.get(file.suffix, "text/plain"))
                return
            while responses.silent.is_set():
                time.sleep(0.1)
            if url.path in responses.not_found:
                self._send(b'{"detail": "Not found."}', "application/json", status=404)
                return
            if url.path.endswith("/logs"):
                self._send(b"collecting 17 tests\n\x1b[32mok\x1b[0m test_names\n\x1b[31mFAILED\x1b[0m test_totals\n",
                           "text/plain", {"x-ended": "1", "x-attempt": "1"})  # fmt: skip
                return
            query = {name: values[-1] for name, values in parse_qs(url.query).items()}
            self._send(json.dumps(responses.answer(url.path, query)).encode(), "application/json")

        def _send(self, body: bytes, kind: str, more: dict[str, str] | None = None, status: int = 200) -> None:
            self.send_response(status)
            for name, value in {**HEADERS, "content-type": kind, **(more or {})}.items():
                self.send_header(name, value)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *arguments: object) -> None:
            """Suppress request logging."""

    return Handler
