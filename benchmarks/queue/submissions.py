"""Measure how many durable job submissions per second one node accepts, compared with Slurm's C API.

    python benchmarks/queue/submissions.py [--jobs 3000] [--connections 64] [--rounds 3] [--json]

Fofoca runs on three highly available nodes. The client sends pre-encoded requests over keep-alive connections to the
local socket of the first node.

- "one by one" sends single jobs, with one request in flight per connection.
- "one connection" is a single client, which waits for the commit on every request.
- "batches" sends lists of 100 different jobs.
- "held" jobs are held, like Slurm's. The other jobs require a label that no node has, so they also include the cost of
  the queue leader's attempt to place a pending job.

Arrays of 100,000 and 1,000,000 tasks are submitted last.

Slurm receives held jobs sequentially through slurm_submit_batch_job. It saves its state periodically, not before each
response. It requires slurm-wlm, munge and libslurm-dev.
"""

import argparse
import json
import os
import statistics
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import slurm
from goals import Goal, as_json, show
from lab import HA_NODES, Client, agents_cpu_s, job, lab

BATCH = 100
HELD: dict[str, Any] = {"queueing": {"hold": True}}
WAITING: dict[str, Any] = {"constraints": ["never=here"]}
Row = dict[str, float]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=3000)
    parser.add_argument("--connections", type=int, default=64)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    options = parser.parse_args()
    jobs = options.jobs
    connections = options.connections
    rounds = options.rounds
    rows: dict[str, Row] = {}
    with lab(HA_NODES, 16, "process"):
        held = json.dumps(job(["/bin/true"], **HELD)).encode()
        many_held = encode_batch(HELD)
        one = json.dumps(job(["/bin/true"], **WAITING)).encode()
        many_waiting = encode_batch(WAITING)
        rows["one by one, held"] = measure(rounds, jobs, lambda: send(held, jobs, connections))
        rows["batches, held"] = measure(rounds, 2 * jobs, lambda: send(many_held, 2 * jobs // BATCH, 2))
        rows["one by one"] = measure(rounds, jobs, lambda: send(one, jobs, connections))
        rows["one connection"] = measure(rounds, jobs // 10, lambda: send(one, jobs // 10, 1))
        rows["batches"] = measure(rounds, 2 * jobs, lambda: send(many_waiting, 2 * jobs // BATCH, 2))
        rows["array of 100,000"] = measure_array(100_000, rounds)
        rows["array of 1,000,000"] = measure_array(1_000_000, 1)
    if reason := slurm.missing():
        print(f"skipping Slurm: {reason}", file=sys.stderr)
    else:
        with slurm.slurm(HA_NODES, 16) as slurm_cluster:
            rows["slurm, C API"] = summary([slurm_cluster.submit_held(1000) for _ in range(rounds)])
    report(rows, options.json)


def encode_batch(fields: dict[str, Any]) -> bytes:
    """Encode a batch of distinct jobs."""
    return json.dumps([job(["/bin/echo", str(number)], **fields) for number in range(BATCH)]).encode()


def summary(rates: list[float]) -> Row:
    return {"jobs_per_s": statistics.median(rates), "slowest": min(rates), "fastest": max(rates)}


def measure(rounds: int, jobs: int, run: Callable[[], None]) -> Row:
    rates = []
    cpu_s = agents_cpu_s()
    for _ in range(rounds):
        begin = time.monotonic()
        run()
        rates.append(jobs / (time.monotonic() - begin))
    return {**summary(rates), "agent_ms_per_job": (agents_cpu_s() - cpu_s) * 1000 / (jobs * rounds)}


def send(body: bytes, count: int, connections: int) -> None:
    """Send `body` `count` times, spread over `connections` connections that each have one request in flight."""

    def work(share: int) -> None:
        client = Client()
        request = client.request("POST", "/v1/jobs", body)
        for _ in range(share):
            client.exchange(request)

    shares = [count // connections + (number < count % connections) for number in range(connections)]
    threads = [threading.Thread(target=work, args=(share,)) for share in shares]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def measure_array(tasks: int, rounds: int) -> Row:
    """Measure the time until an array is durable and its ID is returned."""
    client = Client()
    times_ms = []
    for _ in range(rounds):
        body = job(["/bin/true"], array=f"0-{tasks - 1}", **WAITING)
        begin = time.monotonic()
        job_id = client.submit(body)
        times_ms.append((time.monotonic() - begin) * 1000)
        client.call("DELETE", f"/v1/jobs/{job_id}")
    return {"accepted_ms": statistics.median(times_ms), "slowest_ms": max(times_ms)}


def goals(rows: dict[str, Row]) -> list[Goal]:
    """Require Slurm's rate for single jobs, ten times that rate for batches, and near-instant acceptance of arrays."""
    goals = []
    for name, times in (("one by one", 1), ("batches", 10)) if "slurm, C API" in rows else ():
        bound = times * rows["slurm, C API"]["jobs_per_s"]
        for label in (f"{name}, held", name):
            goals.append(Goal(f"{label}, jobs/s", rows[label]["jobs_per_s"], bound, f"{times} x slurm, C API", True))
    goals.append(Goal("array of 100,000, ms", rows["array of 100,000"]["accepted_ms"], 50, "the target"))
    goals.append(Goal("array of 1,000,000, ms", rows["array of 1,000,000"]["accepted_ms"], 1000, "accepted at all"))
    return goals


def report(rows: dict[str, Row], in_json: bool) -> None:
    if in_json:
        figures = {f"{variant}: {metric}": round(v, 2) for variant, row in rows.items() for metric, v in row.items()}
        print(json.dumps({**figures, "goals": as_json(goals(rows))}))
        return
    print(f"submissions to one node, durable; load {os.getloadavg()[0]:.1f}")
    for variant, row in rows.items():
        print(f"{variant:22}" + "   ".join(f"{metric} {value:,.2f}" for metric, value in row.items()))
    show(goals(rows))


if __name__ == "__main__":
    main()
