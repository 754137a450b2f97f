"""Measure an agent's API latency while many jobs are pending and capacity is released continuously.

    python benchmarks/queue/pending.py [--jobs 100000] [--seconds 10] [--json]

A node with 16 processors receives one-hour, single-processor jobs in batches of 100, so all but 16 are pending. Ten
running jobs are cancelled per second, and each cancellation triggers a scheduling pass. Meanwhile, another client
requests a job's state 100 times per second. The scheduler is single-threaded, so a slow pass delays responses.

The passes are also timed in this process, without disk or containers. A complete scheduler holds the same number of
jobs, and the CPU time of each event, which includes at most one pass, is recorded. This runs twice, with Python's
default garbage collector settings and with the agents' settings, because a collection blocks all responses.
"""

import argparse
import gc
import json
import threading
import time
from typing import Any

from goals import Goal, as_json, show
from lab import Client, agents_cpu_s, job, lab, percentile

from node.agent.garbage_collection import tune_garbage_collector
from scheduler import SchedulerConfig
from scheduler.model.events import Event, SubmitJob, SubmitJobs
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.task import AllocationId
from sim.agents.machines import Host, Links, Machines

BATCH = 100
POLL_EVERY_S = 0.01
CANCEL_EVERY_S = 0.1
CPUS = 16
PASSES = 100
BUSY_FROM_S = 1000.0


class LongQueue(Machines):
    """A simulated node with a long queue, on which one running job finishes every second."""

    def __init__(self, jobs: int) -> None:
        self.begun_count = 0
        self.events_ms: list[float] = []
        request = Resources(1000, 1 << 20)
        host = Host("n1", 1, request * CPUS, config=SchedulerConfig(history_jobs=100))
        super().__init__([host], ["n1"], Links())
        self.start_all()
        self.kernel.run_until(10.0)
        specs = [JobSpec(f"j{number}", ("run",), request) for number in range(jobs)]
        for first in range(0, jobs, BATCH):
            batch = tuple(SubmitJob("user", spec, self.unix_s) for spec in specs[first : first + BATCH])
            self.post(host, SubmitJobs(batch, self.unix_s))
            self.kernel.run_until(self.kernel.now + 0.01)
        self.kernel.run_until(BUSY_FROM_S)
        self.events_ms.clear()
        self.kernel.run_until(self.kernel.now + PASSES)

    def on_task_started(self, host: Host, id_: AllocationId, spec: JobSpec) -> float:
        """Choose run times so that one job finishes per second, starting long after all jobs have been submitted."""
        self.begun_count += 1
        return BUSY_FROM_S + self.begun_count if self.begun_count <= CPUS else float(CPUS)

    def post(self, host: Host, event: Event) -> None:
        began = time.process_time()
        super().post(host, event)
        self.events_ms.append((time.process_time() - began) * 1000)


class GcTimer:
    """Records the CPU time of each garbage collection in this process."""

    def __init__(self) -> None:
        self.times_ms: list[float] = []
        self._began = 0.0
        gc.callbacks.append(self._note)

    def end(self) -> list[float]:
        """Stop recording and return the recorded times."""
        gc.callbacks.remove(self._note)
        return self.times_ms

    def _note(self, phase: str, _info: dict[str, Any]) -> None:
        if phase == "start":
            self._began = time.process_time()
        else:
            self.times_ms.append((time.process_time() - self._began) * 1000)


def machine_rows(jobs: int) -> dict[str, list[float]]:
    """Return the durations of scheduler events and of garbage collections."""
    gc_timer = GcTimer()
    LongQueue(jobs)
    as_python = gc_timer.end()
    tune_garbage_collector()
    gc_timer = GcTimer()
    events_ms = LongQueue(jobs).events_ms
    return {"scheduler events": events_ms, "GC, agent settings": gc_timer.end(), "GC, Python defaults": as_python}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=100_000)
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    options = parser.parse_args()
    with lab(1, CPUS, "process") as client:
        begin = time.monotonic()
        ids = fill(client, options.jobs)
        taken_per_s = len(ids) / (time.monotonic() - begin)
        quiet_ms = poll_latencies_ms(ids[-1], options.seconds / 2)
        cpu_s = agents_cpu_s()
        stop_event = threading.Event()
        churn = threading.Thread(target=cancel, args=(ids, stop_event))
        churn.start()
        busy_ms = poll_latencies_ms(ids[-1], options.seconds)
        stop_event.set()
        churn.join()
        cpu_share = (agents_cpu_s() - cpu_s) / options.seconds
    rows = {"idle queue": quiet_ms, "with churn": busy_ms, **machine_rows(options.jobs)}
    report(len(ids), taken_per_s, rows, cpu_share, options.json)


def fill(client: Client, count: int) -> list[int]:
    ids: list[int] = []
    body = [job(["/bin/sleep", "3600"])] * BATCH
    while len(ids) < count:
        ids += client.call("POST", "/v1/jobs", body)["ids"]
    return ids


def poll_latencies_ms(job_id: int, seconds: float) -> list[float]:
    """Poll a job for `seconds`, and return the latency of each request in milliseconds."""
    client = Client()
    times_ms = []
    request = client.request("GET", f"/v1/jobs/{job_id}")
    end = time.monotonic() + seconds
    while (begin := time.monotonic()) < end:
        client.exchange(request)
        times_ms.append((time.monotonic() - begin) * 1000)
        time.sleep(max(0.0, begin + POLL_EVERY_S - time.monotonic()))
    return times_ms


def cancel(ids: list[int], stop_event: threading.Event) -> None:
    """Cancel the jobs one at a time in submission order, which is also the order in which they run."""
    client = Client()
    for job_id in ids:
        if stop_event.wait(CANCEL_EVERY_S):
            return
        client.call("DELETE", f"/v1/jobs/{job_id}")


def report(count: int, taken_per_s: float, rows: dict[str, list[float]], cpu_share: float, in_json: bool) -> None:
    table = {
        label: {"p50_ms": percentile(times, 0.5), "p99_ms": percentile(times, 0.99), "slowest_ms": max(times)}
        for label, times in rows.items()
    }
    goals = [
        Goal("API latency with churn, p99 ms", table["with churn"]["p99_ms"], 20, "the target"),
        Goal("API latency with churn, slowest ms", table["with churn"]["slowest_ms"], 100, "the target"),
        Goal("garbage collection, slowest ms", table["GC, agent settings"]["slowest_ms"], 20, "the target"),
        Goal("scheduling pass, slowest ms", table["scheduler events"]["slowest_ms"], 50, "the target"),
    ]
    if in_json:
        figures = {"waiting": count, "taken_per_s": taken_per_s, "cpu_share": cpu_share, **table}
        print(json.dumps({**figures, "goals": as_json(goals)}))
        return
    print(f"{count:,} pending jobs, submitted at {taken_per_s:,.0f}/s; agent CPU with churn: {cpu_share:.0%}")
    for label, row in table.items():
        print(f"{label:22}" + "   ".join(f"{name} {value:.1f}" for name, value in row.items()))
    show(goals)


if __name__ == "__main__":
    main()
