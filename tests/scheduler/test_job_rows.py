"""A reused row of a job list always equals a new one."""

from collections import Counter

import msgspec
import pytest

from scheduler.home.jobs import Job
from scheduler.model.job import ArrayRange
from scheduler.queries import job_rows
from scheduler.queries.job_list import JobFilter, ShownTasks
from scheduler.queries.job_views import job_summary
from sim.faults.host import Host
from sim.faults.world import run_world
from tests.scheduler.cluster import Cluster, replace_spec
from tests.scheduler.home.submissions import submit


class CountingEncoder:
    calls = 0

    def __call__(self, summary):
        self.calls += 1
        return encoded(summary)


def encoded(summary):
    return msgspec.msgpack.encode(summary, enc_hook=repr)


def rows(agent, encode, tasks=ShownTasks.ALL):
    def template_of(summary):
        def template(record):
            identity = {name: getattr(record, name) for name in ("id", "owner", "submitted_unix_s", "spec")}
            return encode(msgspec.structs.replace(summary, name=record.spec.name, **identity))

        return template

    return [row for batch in agent.job_rows(JobFilter(tasks=tasks), encode, template_of) for _, _, row in batch]


@pytest.mark.parametrize("seed", [0, 2, 3, 4, 5, 7])
def test_rows_are_current_after_every_event_of_a_fault_simulation(seed, monkeypatch):
    handle = Host._handle
    encode = CountingEncoder()
    counts = Counter()
    tasks = list(ShownTasks)[seed % len(ShownTasks)]

    def handle_and_compare(host, agent, now, event):
        outcome = handle(host, agent, now, event)
        expected = [encoded(summary) for summary in agent.jobs(JobFilter(tasks=tasks))]
        counts["rows"] += len(expected)
        counts["stale"] += rows(agent, encode, tasks) != expected
        return outcome

    monkeypatch.setattr(Host, "_handle", handle_and_compare)
    assert run_world(seed=seed, nodes=3, homes=2, jobs=10).passed
    assert counts["stale"] == 0
    assert 0 < encode.calls < counts["rows"] / 2


def test_rows_beyond_the_memory_limit_are_built_again(monkeypatch):
    cluster = Cluster(nodes=1)
    for _ in range(3):
        submit(cluster)
    agent = cluster.agent("n1")
    expected = rows(agent, encoded)
    monkeypatch.setattr(job_rows, "CACHED_BYTES_MAX", sum(map(len, expected)) - 1)
    encode = CountingEncoder()
    assert rows(agent, encode) == rows(agent, encode) == expected
    assert encode.calls == 4


def test_inputs_of_a_row_cover_the_fields_that_a_summary_reads(monkeypatch):
    derived = {"_cancelled_untried", "_counts", "_untried", "indices", "live", "waits_per_task"}
    cluster = Cluster(nodes=1, run_mean_s=1e6)
    job_id = submit(cluster, replace_spec(array=ArrayRange(0, 5, throttle=1)))
    cluster.run(5.0)
    parts = cluster.agent("n1")._parts
    job = parts.home.jobs[job_id]
    read = set()

    def record(job, name):
        read.add(name)
        return object.__getattribute__(job, name)

    monkeypatch.setattr(Job, "__getattribute__", record)
    assert job_rows.JobRows(parts)._inputs(job) is not None
    covered = read | derived
    assert job_summary(job, "n1", ShownTasks.ALL).tasks
    assert read.intersection(Job.__slots__) - covered == set(), "add these fields to JobRows._inputs"
