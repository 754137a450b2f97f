"""The current agent reads everything that a released agent stored: jobs, output, settings, images, history and keys."""

import io
import json
import re
import signal
import subprocess
import tarfile
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from scheduler.model.cluster_version import CURRENT
from tests.end_to_end.agents import START_TIMEOUT_S, AgentProcess, Agents
from tests.end_to_end.command_line import FOFOCA, eventually
from tests.node.ledger.etcd_stores import ETCD, RealEtcd
from tests.upgrade import released
from tests.upgrade.settings_documents import in_current_form

pytestmark = [pytest.mark.slow]

SETTINGS = {
    "partition/night": {"constraints": ["node=n1"], "time_limit_max_s": 3600, "priority": 5},
    "account/physics": {"users": ["ana", "tests"], "shares": 3},
    "user/ana": {"account": "physics", "tasks_max": 7},
    "licence/matlab": {"count": 2},
    "ranking/default": {"half_life_s": 1000.0},
    "preemption/default": {"mode": "requeue", "run_min_s": 5.0},
}
API_PATHS = (
    "/v1/jobs",
    "/v1/settings",
    "/v1/images",
    "/v1/nodes/n1/history",
    "/v1/usage",
    "/v1/usage?by=job",
    "/v1/keys",
)
KEYED = {"name": "keyed", "argv": ["true"]}
VOLATILE_FIELDS = {"reason", "waits_for", "last_used_unix_s"}
"""Fields whose values depend on the time of the request."""
REWORDED = {"waits for": "waiting for", "not to begin before": "scheduled to start at"}
START_TOLERANCE_S = 1.0
"""The tolerance for start times.

A running agent records when it is notified, and a restarted agent reads the container's files.
"""


@dataclass
class Stored:
    """An agent with its data directory, and the released agent's API responses from before it stopped."""

    agent: AgentProcess
    responses: dict[str, Any]
    jobs: dict[str, int]


def call_api(agent: AgentProcess, method: str, path: str, body: bytes | Any = None, **headers: str) -> Any:
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return agent._request_json(urllib.request.Request(agent.url + path, data, named, method=method))


def submit_all(agent: AgentProcess) -> dict[str, int]:
    """Submit one job of each kind and return their IDs by name. Jobs that can finish have finished."""
    ended = {
        "succeeded": agent.submit(name="succeeded", argv=["sh", "-c", "echo out; echo err >&2"]),
        "failed": agent.submit(name="failed", argv=["sh", "-c", "echo why; exit 3"], env={"A": "é 'b'"}),
        "array": agent.submit(name="array", argv=["true"], array="2-8:3", queueing={"licences": {"matlab": 1}}),
    }
    for job in ended.values():
        agent.wait(job)
    long = {"argv": ["sleep", "1000"]}
    first = agent.submit(name="service", kind="service", cpu_milli=300, **long)
    # The reason for which a dependent job waits has the state of the other job at its submission.
    eventually("the service runs", lambda: agent.task(first)["state"] == "running")
    unfinished = {
        "service": first,
        "single": agent.submit(name="single", on_lost="single", cpu_milli=300, **long),
        "cancelled": agent.submit(name="cancelled", argv=["true"], queueing={"hold": True}),
        "held": agent.submit(name="held", queueing={"hold": True, "partition": "night"}, **long),
        "dependent": agent.submit(name="dependent", queueing={"after": [{"kind": "afterok", "job": first}]}, **long),
        "later": agent.submit(name="later", queueing={"begin_unix_s": 4e9, "account": "physics"}, **long),
        "waiting": agent.submit(name="waiting", cpu_milli=900, gang={"nodes": 1, "tasks_per_node": 1}, **long),
        "keyed": call_api(agent, "POST", "/v1/jobs", KEYED, idempotency_key="one")["id"],
    }
    agent.cancel(unfinished["cancelled"])
    eventually("the single task runs", lambda: agent.task(unfinished["single"])["state"] == "running")
    return {**ended, **unfinished}


def archive() -> bytes:
    """Return an image archive with one file."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as files:
        entry = tarfile.TarInfo("etc/motd")
        entry.size = 5
        files.addfile(entry, io.BytesIO(b"hello"))
    return buffer.getvalue()


def collect_responses(agent: AgentProcess, jobs: dict[str, int]) -> dict[str, Any]:
    """Return all API responses for these jobs that must be the same after an upgrade."""
    responses = {path: agent.get(path) for path in (*API_PATHS, *(f"/v1/jobs/{job}" for job in jobs.values()))}
    responses["/v1/jobs"] = [job for job in responses["/v1/jobs"] if job["id"] in jobs.values()]
    responses["/v1/settings"] = list(map(in_current_form, responses["/v1/settings"]))
    for name in ("succeeded", "failed"):
        request = urllib.request.Request(f"{agent.url}/v1/jobs/{jobs[name]}/logs")
        request.add_header("authorization", f"Bearer {agent.token}")
        responses[f"the output of {name}"] = urllib.request.urlopen(request, timeout=10).read().decode()
    responses["accepting"] = [node["accepting"] for node in agent.get("/v1/nodes")]
    return responses


def differences(old: Any, new: Any, path: str = "") -> Iterator[str]:
    """Yield each value that is missing or has changed. New fields are allowed."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key in old.keys() - VOLATILE_FIELDS:
            yield from differences(old[key], new.get(key, "nothing"), f"{path} {key}")
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for number, (one, other) in enumerate(zip(old, new, strict=True)):
            yield from differences(one, other, f"{path}[{number}]")
    elif not is_equivalent(old, new, path.rpartition(" ")[2]):
        yield f"{path}: {old!r} became {new!r}"


def is_equivalent(old: Any, new: Any, field: str) -> bool:
    """Return whether two values match.

    Start times may differ slightly. A reason may have been reworded, and may have gained a suffix.
    """
    return bool(
        old == new
        or (field == "started_unix_s" and abs(new - old) < START_TOLERANCE_S)
        or (field == "why" and in_current_wording(str(new)).startswith(in_current_wording(str(old))))
    )


def in_current_wording(reason: str) -> str:
    """Return a released agent's reason as the current agent words it, without the advice in parentheses."""
    for old, new in REWORDED.items():
        reason = reason.replace(old, new)
    return reason.partition(" (")[0]


def settled_differences(stored: Stored) -> list[str]:
    """Return the differences that remain after a restarted agent has had time to recover its running tasks."""
    differing: list[str] = []

    def nothing_differs() -> bool:
        differing[:] = differences(stored.responses, collect_responses(stored.agent, stored.jobs))
        return not differing

    with suppress(AssertionError):
        eventually("nothing differs", nothing_differs, 10)
    return differing


@pytest.fixture(scope="module")
def stored(released_code: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stored]:
    agents = Agents(tmp_path_factory.mktemp("stored"), 1)
    agent = agents["n1"]
    agent.environment = released.environment(released_code)
    key = agent.config.with_suffix(".key")
    key.unlink()
    old_fofoca(released_code, "keys", "create", key)
    agent.token = old_fofoca(released_code, "token", "create", "--user", "tests", "--role", "admin", "--key", key)
    try:
        agents.start()
        for name, fields in (SETTINGS | released.reservation(released_code)).items():
            call_api(agent, "PUT", f"/v1/settings/{name}", fields)
        call_api(agent, "PUT", "/v1/images/tools:1", archive())
        jobs = submit_all(agent)
        call_api(agent, "POST", "/v1/nodes/n1/cordon", {})
        yield Stored(agent, collect_responses(agent, jobs), jobs)
    finally:
        agents.end()


def old_fofoca(code: Path, *words: object) -> str:
    done = subprocess.run(
        [FOFOCA, *map(str, words)], env=released.environment(code), capture_output=True, text=True, check=True
    )
    return done.stdout.strip()


def stop_agent(agent: AgentProcess, number: signal.Signals) -> None:
    agent.signal(number)
    eventually("it has ended", lambda: agent.returncode is not None)


def restart_as_current(agent: AgentProcess, number: signal.Signals) -> None:
    """Stop the running agent, whichever release it is, and start the current one."""
    stop_agent(agent, number)
    agent.environment = {}
    agent.start()
    eventually("it serves", agent.is_responding, START_TIMEOUT_S)


def test_current_agent_reads_everything_stored_by_killed_released_agent(stored: Stored) -> None:
    agent = stored.agent
    restart_as_current(agent, signal.SIGKILL)
    assert settled_differences(stored) == []
    assert call_api(agent, "POST", "/v1/jobs", KEYED, idempotency_key="one")["id"] == stored.jobs["keyed"]
    assert agent.submit(argv=["true"], queueing={"hold": True}) > max(stored.jobs.values()), "ids are given out once"


@pytest.mark.skipif(ETCD is None, reason="no etcd (on Debian: apt-get install etcd-server)")
def test_released_ledger_migrates_to_etcd_and_back_intact(stored: Stored, tmp_path: Path) -> None:
    agent = stored.agent
    etcd = RealEtcd(tmp_path)
    before = agent.config.read_text()
    log = agent.config.with_suffix(".log")
    try:
        etcd.start()
        for moves, kind in enumerate(("etcd", "sqlite"), start=1):
            agent.config.write_text(f'{before}[ledger]\nkind = "{kind}"\netcd_urls = ["{etcd.url}"]\n')
            restart_as_current(agent, signal.SIGTERM)
            eventually("it has moved", lambda: log.read_text().count("ledger migrated") == moves)  # noqa: B023
            assert settled_differences(stored) == []
    finally:
        agent.config.write_text(before)
        etcd.stop()
    restart_as_current(agent, signal.SIGTERM)
    assert settled_differences(stored) == []


def test_released_agent_refuses_the_directory_after_the_version_has_risen(stored: Stored, released_code: Path) -> None:
    agent = stored.agent
    restart_as_current(agent, signal.SIGTERM)
    eventually("the version rises", lambda: agent.get("/v1/cluster/version")["active"] == CURRENT)
    stop_agent(agent, signal.SIGKILL)

    agent.environment = released.environment(released_code)
    agent.start()

    eventually("it has exited", lambda: agent.returncode, START_TIMEOUT_S)
    assert re.search(rf"fofoca: .* version {CURRENT}\b", agent.log())
    agent.environment = {}
    agent.start()
    eventually("it serves", agent.is_responding, START_TIMEOUT_S)
    assert settled_differences(stored) == []
