"""Compare the schedules of simulated agents with the stored schedules of Slurm."""

from collections.abc import Sequence

from tests.simulation.slurm_sites.inputs import capacities
from tests.simulation.slurm_sites.measures import Measures, measure, shortfalls, wrong_states
from tests.simulation.slurm_sites.recording import recorded
from tests.simulation.slurm_sites.schedulers import run_on_schedulers
from tests.simulation.slurm_sites.whole_agents import run_on_agents
from tests.simulation.slurm_sites.workloads import SEEDS, Job


def compare(
    site: str, seeds: Sequence[int] = SEEDS, *, lists_jobs: bool = False, whole_agents: bool = False
) -> list[str]:
    """Print the comparison of one site, and return the measures in which Fofoca is worse."""
    run = run_on_agents if whole_agents else run_on_schedulers
    of_slurm = [recorded(site, seed) for seed in seeds]
    of_fofoca = []
    worse = []
    for seed, expected in zip(seeds, of_slurm, strict=True):
        actual = run(site, seed, expected)
        of_fofoca.append(actual)
        worse += wrong_states(expected, actual)
        if lists_jobs:
            _print_jobs(expected, actual)
    site_cpus = sum(size.cpu_milli for size in capacities(site)) // 1000
    slurm = measure(of_slurm, site_cpus)
    fofoca = measure(of_fofoca, site_cpus)
    worse += shortfalls(slurm, fofoca)
    print(f"Site {site} (Slurm / Fofoca)")
    _print_measures(slurm, fofoca)
    print(f"Worse than Slurm: {', '.join(worse) or 'nothing'}\n", flush=True)
    return worse


def _print_measures(slurm: Measures, fofoca: Measures) -> None:
    print(f"Utilization: {slurm.utilization:.1%} / {fofoca.utilization:.1%}")
    print(f"Core-seconds lost to preemption: {slurm.lost_core_s:.0f} / {fofoca.lost_core_s:.0f}")
    rows = [("CLASS", "JOBS", "MEAN WAIT (S)", "OVERTAKEN BY", "PREEMPTIONS", "COMPLETED")]
    for name, expected in slurm.classes.items():
        actual = fofoca.classes[name]
        waits = f"{expected.wait_s:.0f} / {actual.wait_s:.0f}"
        overtaken = f"{expected.overtaken:.1f} / {actual.overtaken:.1f}"
        preemptions = f"{expected.preemptions} / {actual.preemptions}"
        completed = f"{expected.states['COMPLETED']} / {actual.states['COMPLETED']}"
        rows.append((name, str(expected.states.total()), waits, overtaken, preemptions, completed))
    for row in rows:
        print("".join(cell.ljust(15) for cell in row).rstrip())


def _print_jobs(slurm: list[Job], fofoca: list[Job]) -> None:
    for expected, actual in zip(slurm, fofoca, strict=True):
        request = f"{expected.job_class:13}{expected.user:7}{expected.cpus:2} CPUs {expected.option('time')} min"
        print(f"{expected.submit_s:4.0f} {request}  {_format_attempts(expected)} / {_format_attempts(actual)}")


def _format_attempts(job: Job) -> str:
    return ", ".join(f"{attempt.start_s:.0f}-{attempt.end_s:.0f} {attempt.nodes}" for attempt in job.attempts)
