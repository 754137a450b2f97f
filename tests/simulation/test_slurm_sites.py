"""Compare the schedules of three imported sites with those of real Slurm."""

import pytest
from msgspec.structs import replace

from tests.simulation.slurm_sites.comparison import compare
from tests.simulation.slurm_sites.measures import measure, shortfalls, wrong_states
from tests.simulation.slurm_sites.recording import recorded
from tests.simulation.slurm_sites.whole_agents import run_on_agents
from tests.simulation.slurm_sites.workloads import SEEDS, SITES, Attempt, generate

KNOWN_SHORTFALLS = {
    "gpu": set(),
    "owners": {"lost jobs of no requeue"},
    "limits": {"utilization", "overtaking of wide short"},
}
"""slurm_sites/README.md describes these."""


@pytest.mark.long
@pytest.mark.parametrize("site", SITES)
def test_schedules_fall_short_of_slurms_only_in_known_ways(site):
    assert set(compare(site)) <= KNOWN_SHORTFALLS[site]


@pytest.mark.long
def test_whole_agents_reach_slurms_final_states_and_requeue_only_guests():
    slurm = recorded("owners", 1)
    fofoca = run_on_agents("owners", 1, slurm)
    assert not list(wrong_states(slurm, fofoca))
    assert {job.option("partition") for job in fofoca if len(job.attempts) > 1} == {"guest"}


@pytest.mark.parametrize("site", SITES)
def test_recordings_are_of_the_current_workloads(site):
    def requests(jobs):
        return [(job.user, job.options, job.run_s, job.exit_code) for job in jobs]

    for seed in SEEDS:
        assert requests(recorded(site, seed)) == requests(generate(site, seed))


def test_comparison_detects_starvation_and_wrong_states():
    slurm = recorded("gpu", 1)
    late = [Attempt(5000, 5060, "n1,n2")]
    starved = [replace(job, attempts=late, state="TIMEOUT") if job.job_class == "wide" else job for job in slurm]
    expected = measure([slurm], 32)
    assert not list(shortfalls(expected, expected))
    assert list(shortfalls(expected, measure([starved], 32))) == ["utilization", "wait of wide", "overtaking of wide"]
    assert len(list(wrong_states(slurm, starved))) == 3
