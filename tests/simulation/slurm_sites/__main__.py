"""Compare Fofoca's schedules with those of real Slurm on three small sites."""

import argparse
import sys

from tests.simulation.slurm_sites.comparison import compare
from tests.simulation.slurm_sites.recording import record
from tests.simulation.slurm_sites.workloads import SEEDS, SITES


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.slurm_sites", description=__doc__)
    parser.add_argument("--site", action="append", choices=SITES, help="select a site (default: all)")
    parser.add_argument("--seed", action="append", type=int, choices=SEEDS, help="compare a workload (default: all)")
    parser.add_argument("--jobs", action="store_true", help="print the attempts of every job")
    parser.add_argument("--whole-agents", action="store_true", help="simulate the API, gossip and storage too")
    parser.add_argument("--record", action="store_true", help="first record all workloads on real Slurm, as root")
    options = parser.parse_args()
    sites = options.site or list(SITES)
    if options.record:
        record(sites)
    worse = [
        compare(site, options.seed or SEEDS, lists_jobs=options.jobs, whole_agents=options.whole_agents)
        for site in sites
    ]
    return int(any(worse))


if __name__ == "__main__":
    sys.exit(main())
