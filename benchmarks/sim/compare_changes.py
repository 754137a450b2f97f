"""Check the verdicts of `fofoca sim compare` against the agent simulation, or measure its run time.

    python -m benchmarks.sim.compare_changes verdicts [--jobs 400] [--seed 1]
    python -m benchmarks.sim.compare_changes time [--jobs 50000] [--preemption]

`verdicts` makes nine changes to a busy site of six nodes. Each clear gain or loss of all jobs, a user, an account or a
partition is a verdict. The exit code is 1 if the agents' mean wait moves in the opposite direction for any of them.

`time` runs the command on the 236 nodes of `site_week.py`, with 25,000 jobs a week.
"""

import argparse
import resource
import subprocess
import sys
import time
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from benchmarks.sim.site_week import MONDAY_UNIX_S, WEEK_S, write_site
from fofoca_cli.sim.cluster_files import parse_files
from fofoca_cli.sim.compare_sides import load_sides
from sim.planning.compare import (
    ClusterComparison,
    Replay,
    common_waits,
    compare_clusters,
    jobs_by_group,
    on_common_engine,
    replay_at,
)
from sim.planning.scenario import Scenario
from sim.replay.engines import AGENT_SIMULATION, FAST_QUEUE, FOFOCA_QUEUE
from sim.results.measures import mean
from sim.traces.batch import read_batch

CONF = """\
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
PriorityType=priority/multifactor
PriorityWeightFairshare=1000
PriorityWeightAge=7000
NodeName=c[1-4] CPUs=16 RealMemory=64000
NodeName=g[1-2] CPUs=8 RealMemory=96000 Gres=gpu:2
PartitionName=batch Nodes=c[1-4] Default=YES
PartitionName=short Nodes=c[1-4],g[1-2]
PartitionName=gpu Nodes=g[1-2]
"""
USERS = 6
CHANGES = {
    "no backfill": [("scheduler", "queue_policy=fcfs")],
    "spread": [("scheduler", "policy=spread")],
    "no fair share": [("ranking/default", "share_s=0")],
    "account shares": [("account/a0", "shares=10")],
    "user's cores": [("user/u0", "resources_max=cpu=16")],
    "running minutes": [("account/a0", "run_minutes_max=cpu=3850")],
    "partition priority": [("partition/short", "priority=48")],
    "time limit": [("partition/batch", "time_limit_max=150m")],
    "preemption": [("partition/short", "tier=5"), ("preemption/default", "mode=requeue")],
}


def _write_small_site(directory: Path, jobs: int, seed: int) -> None:
    rng = Random(seed)
    lines = ["JobIDRaw|User|Account|Partition|Submit|ElapsedRaw|TimelimitRaw|AllocTRES"]
    submit_s = MONDAY_UNIX_S
    for number in range(1, jobs + 1):
        submit_s += round(rng.expovariate(1 / 270))
        user = int(USERS * rng.random() ** 1.5)
        (partition,) = rng.choices(("batch", "short", "gpu"), (6, 3, 1))
        run_s = rng.randrange(60, 1800 if partition == "short" else 7200)
        cores = 4 if partition == "gpu" else rng.choice((1, 2, 4, 8, 8, 16))
        gpus = f",gres/gpu={rng.choice((1, 2))}" if partition == "gpu" else ""
        tres = f"cpu={cores},mem={cores * rng.choice((1000, 2000, 4000))}M,node=1{gpus}"
        limit_minutes = int(run_s * rng.uniform(1, 2) / 60) + 1
        lines.append(f"{number}|u{user}|a{user % 3}|{partition}|{submit_s}|{run_s}|{limit_minutes}|{tres}")
    associations = ["Account|User|Share", *(f"a{user % 3}|u{user}|1" for user in range(USERS))]
    (directory / "slurm.conf").write_text(CONF)
    (directory / "assoc").write_text("\n".join(associations))
    (directory / "dump").write_text("\n".join(lines))


def _on_agents(scenario: Scenario) -> Replay:
    (agents,) = on_common_engine([scenario], AGENT_SIMULATION)
    return replay_at(agents, scenario.source.workload.submit_s, lambda _jobs: None)


def _count_reversed(title: str, comparison: ClusterComparison, before: Replay, after: Replay) -> int:
    """Print how the verdicts compare with two replays of the agents, and return the number that these reverse."""
    work = comparison.workload
    members = jobs_by_group(work) | {("all", "jobs"): list(range(len(work)))}
    changes = {(group.kind, group.name): group.wait_s for group in comparison.groups if group.kind != "size"}
    overall = changes["all", "jobs"] = comparison.figures["mean_wait_s"]
    agents_s = {}
    for group in changes:
        before_s, after_s = common_waits(members[group], before, after)
        agents_s[group] = mean(after_s) - mean(before_s)
    verdicts = [group for group, change in changes.items() if change.is_clear]
    reversals = [group for group in verdicts if changes[group].difference * agents_s[group] < 0]
    waits = f"{overall.difference:+6.0f} s (noise {overall.noise:4.0f}), agents {agents_s['all', 'jobs']:+6.0f} s"
    print(f"{title:19} {comparison.engine.name:13} {waits}, {len(verdicts):2} verdicts, {len(reversals)} reversed")
    for group in reversals:
        print(f"  {' '.join(group)}: {changes[group]}, agents {agents_s[group]:+.0f} s")
    return len(reversals)


def check_verdicts(directory: Path, jobs: int, seed: int) -> int:
    """Return the number of verdicts that the agents reverse."""
    _write_small_site(directory, jobs, seed)
    source = read_batch(directory / "dump", processors=1000)
    before = None
    reversals = 0
    for title, changes in CHANGES.items():
        (sides,) = load_sides(parse_files(f"{directory}/slurm.conf,{directory}/assoc"), None, [{"set": changes}])
        scenarios = [sides.study.past(source), sides.study.future(source)]
        before = before or _on_agents(scenarios[0])
        after = _on_agents(scenarios[1])
        for engine in (FOFOCA_QUEUE, FAST_QUEUE):
            first, second = on_common_engine(scenarios, engine)
            if second.engine is engine:
                reversals += _count_reversed(title, compare_clusters([first, second])[0], before, after)
    return reversals


def measure_time(directory: Path, jobs: int, load: float, *, preemption: bool) -> None:
    write_site(directory, jobs, load, span_s=WEEK_S * jobs // 25_000)
    change = ["preemption/default", "mode=requeue"] if preemption else ["account/a0", "shares=10"]
    arguments = [f"{directory}/dump", f"{directory}/slurm.conf,{directory}/assoc", "--set", *change]
    began = time.monotonic()
    subprocess.run([sys.executable, "-m", "fofoca_cli", "sim", "compare", *arguments], check=True)
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    print(f"{time.monotonic() - began:.0f} s, {usage.ru_utime + usage.ru_stime:.0f} CPU s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("measure", choices=("verdicts", "time"))
    parser.add_argument("--jobs", type=int)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--load", type=float, default=0.9)
    parser.add_argument("--preemption", action="store_true")
    options = parser.parse_args()
    with TemporaryDirectory() as directory:
        if options.measure == "time":
            measure_time(Path(directory), options.jobs or 50_000, options.load, preemption=options.preemption)
        elif check_verdicts(Path(directory), options.jobs or 400, options.seed):
            sys.exit(1)


if __name__ == "__main__":
    main()
