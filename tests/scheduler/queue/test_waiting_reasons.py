"""The reasons that are shown for jobs behind a head."""

from tests.scheduler.queue.mixed_site import MixedSite, Submission, job


def test_job_that_can_never_start_waits_for_resources() -> None:
    work = [Submission(0, job(name, 8, 900, nodes=3), 900) for name in ("running", "head", "behind")]
    site = MixedSite([*work, Submission(1, job("huge", 100, 900), 900)], {}, 10)
    reasons = {summary.name: summary.waits_for for summary in site.hosts["ana"].agent.jobs()}
    assert (reasons["behind"], reasons["huge"]) == ("priority", "resources")


def test_held_licence_is_not_called_exhausted() -> None:
    work = [
        Submission(0, job("running", 1, 300, licences={"solver": 3}), 300),
        Submission(1, job("wide", 1, 100, licences={"solver": 6}), 100),
        Submission(2, job("long", 1, 900, licences={"solver": 1}), 900),
    ]
    site = MixedSite(work, {}, 10)
    agent = site.hosts["ana"].agent
    reasons = {summary.name: agent.explain(summary.id, site.kernel.now).quota_reason for summary in agent.jobs()}
    assert "exhausted" in reasons["wide"]
    assert reasons["long"] == "the free units of licence solver are held for a job that is ahead in the queue"


def test_exhausted_licence_is_reported_if_another_partition_is_too_small() -> None:
    in_both = job("waiting", 8, 100, partition="east", partitions=("east", "west"), licences={"solver": 1})
    work = [
        Submission(0, job("fills-west", 8, 900, nodes=3), 900),
        Submission(1, in_both, 100, "ben"),
        # Quotas are checked before sizes, so the licence must run out after east was found to be too small.
        Submission(3, job("borrower", 1, 100, licences={"solver": 6}), 100),
    ]
    site = MixedSite(work, {}, 10)
    agent = site.hosts["ben"].agent
    (waiting,) = agent.jobs()
    assert "exhausted" in agent.explain(waiting.id, site.kernel.now).quota_reason
