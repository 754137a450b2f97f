"""sacct pages through the archive, and merges it with the jobs that are still in a ledger."""

import pytest

from fofoca_cli.slurm import agent_client
from fofoca_cli.slurm.agent_client import NEXT_AFTER, TRUNCATED, AgentClient

IN_LEDGER = {0, 4, 20}


@pytest.mark.parametrize("page_size", [1, 2, 3, 7, 50])
def test_each_job_is_listed_once_in_order(monkeypatch, page_size):
    jobs = [{"id": id_, "submitted_unix_s": id_ // 3, "asked": {}, "listed": []} for id_ in range(21)]

    def list_jobs(client, whole=0, archived=0, limit=0, until=None, after=None):
        if whole:
            omitted = [job for job in jobs if job["id"] not in IN_LEDGER][:-archived]
            client._on_headers({TRUNCATED: str(omitted[-1]["submitted_unix_s"])} if omitted else {})
            return [job for job in jobs if job not in omitted]
        page = [job for job in jobs if job["submitted_unix_s"] <= int(until) and job["id"] > int(after or -1)][:limit]
        client._on_headers({NEXT_AFTER: str(page[-1]["id"])} if len(page) == limit else {})
        return page

    monkeypatch.setattr(agent_client, "JOBS_PER_PAGE", page_size)
    monkeypatch.setattr(AgentClient, "list_jobs", list_jobs)
    assert [job for page in AgentClient().job_pages() for job in page] == jobs
