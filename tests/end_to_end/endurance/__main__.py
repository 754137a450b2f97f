"""Run a lab under load with random faults, then report anything that was lost, duplicated or leaked.

    python -m tests.end_to_end.endurance --for 1h --seed 7
    python -m tests.end_to_end.endurance --for 1h --mixed          n2 and n3 switch to the released commit and back
    python -m tests.end_to_end.endurance --for 8m --released n3    n3 runs the released commit throughout
    python -m tests.end_to_end.endurance --for 1h --protected      hosts are lost with their disks, but no job may be

The test needs root, LXC and BusyBox. It submits jobs of all kinds to all nodes (load.py), rolls out services and wakes
sites (service_load.py), and creates and removes reservations (reservations.py). Meanwhile it kills agents and hosts,
cuts links, fills disks, removes and returns data directories, restores backups and flushes firewalls (faults.py). With
--protected, it also cuts the power of all hosts, damages etcd members, changes addresses and retires hosts.
Otherwise, one
agent is never killed. Users keep querying their jobs, and no response may be wrong (queries.py).

At the end, all faults are repaired and the remaining jobs are cancelled. The cluster's records are then compared with
the logs that the tasks wrote themselves (audit.py). The agents' resource usage and response times must not have grown
(samples.py).

If there are differences, the test prints one line for each and exits with code 1. The lab is always removed. The same
seed produces the same faults, but their timing varies on real machines.
"""

from __future__ import annotations

import argparse
import os
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from node.base.notation.quantities import parse_duration
from node.lab import status
from tests.end_to_end.command_line import CommandLine, lab_leftovers
from tests.end_to_end.endurance.audit import Audit
from tests.end_to_end.endurance.faults import Faults
from tests.end_to_end.endurance.load import Load
from tests.end_to_end.endurance.queries import Queries
from tests.end_to_end.endurance.reservations import Reservations
from tests.end_to_end.endurance.samples import Samples
from tests.end_to_end.endurance.service_load import ServiceLoad
from tests.end_to_end.slurm.accounts import User
from tests.upgrade import released
from tests.upgrade.mixed_lab import NODES, MixedLab

LOG_LINES = 40
"""The number of log lines to print from each node if the run itself fails."""
PAUSE_MAX_S = 1.5
MEMORY = "512M"
"""Each node's memory. It is small, so that a few greedy tasks exceed it."""
REPORT_EVERY_S = 60.0


def main(arguments: list[str]) -> int:
    """Run the endurance test. Return 1 if anything was lost, duplicated or leaked."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--for", dest="lasts", default="1h", help="how long, such as 8m (default 1h)")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--released", default="", metavar="NODES", help=f"of {', '.join(NODES)}, separated by commas")
    parser.add_argument("--mixed", action="store_true", help="nodes go to the released commit and back meanwhile")
    parser.add_argument("--protected", action="store_true", help="hosts and their disks are lost one after the other")
    options = parser.parse_args(arguments)
    print(f"seed {options.seed}", file=sys.stderr)
    with tempfile.TemporaryDirectory(prefix="fofoca-endurance.") as directory:
        old, links = Path(directory) / "released", Path(directory) / "links"
        links.mkdir()
        old.mkdir()
        Path(directory).chmod(0o755)
        former = frozenset(filter(None, options.released.split(",")))
        if bool(former) + options.mixed + options.protected > 1:
            parser.error("--released, --mixed and --protected don't go together")
        if (former or options.mixed) and (error := released.export(old)):
            parser.error(error)
        lab = MixedLab(f"endure{os.getpid()}", old, links)
        slurm = Path(directory) / "slurm"
        user = User(f"fofoca-e{os.getpid() % 100_000}", CommandLine(lab.fofoca.lab), str(slurm))
        try:
            subprocess.run(["useradd", "--create-home", "--shell", "/bin/sh", user.name], check=True)
            if former:
                lab.up("--memory", MEMORY)
                lab.run_present_on(frozenset(NODES) - former)
            else:
                protected = ["--protected"] if options.protected else []
                lab.up("--memory", MEMORY, "--overcommit", "auto", *protected, present=frozenset(NODES))
                lab.fofoca.ok("slurm", "install", slurm)
            rng, duration_s = random.Random(options.seed), parse_duration(options.lasts)
            differences = endure(lab, user, rng, duration_s, mixed=options.mixed, protected=options.protected)
        finally:
            lab.fofoca("lab", "down")
            subprocess.run(["userdel", "--remove", user.name], capture_output=True, check=False)
    differences += [f"left behind: {line}" for line in lab_leftovers(lab.fofoca.lab)]
    print("\n".join(differences) or "nothing was lost, doubled or left behind")
    return 1 if differences else 0


def endure(
    lab: MixedLab, user: User, rng: random.Random, duration_s: float, *, mixed: bool, protected: bool
) -> list[str]:
    """Apply load and faults, repair all faults, and return the differences that the final audit finds."""
    load = Load(lab, user, random.Random(rng.random()))
    faults = Faults(lab, load, random.Random(rng.random()), mixed=mixed, protected=protected)
    services, samples = ServiceLoad(lab, load, random.Random(rng.random())), Samples(lab, load)
    queries = Queries(lab, load, Path(user.commands), random.Random(rng.random()))
    reservations = Reservations(lab, load, random.Random(rng.random()))
    parts = load, services, reservations, queries, faults
    try:
        faults.prepare()
        services.warm_up()
        audit = Audit(lab, load)
        started_s = reported_s = time.monotonic()
        while (now := time.monotonic()) < started_s + duration_s:
            load.step()
            services.step(now)
            reservations.step(now)
            queries.step(now, faults.affected)
            samples.step(now)
            faults.step(now)
            if now > reported_s + REPORT_EVERY_S:
                reported_s = now
                print(f"{now - started_s:5.0f} s:", *parts, sep="; ", file=sys.stderr, flush=True)
            time.sleep(rng.uniform(0.0, PAUSE_MAX_S))
        faults.heal()
        print("all is healed", *parts, f"\n{samples}", sep="; ", file=sys.stderr, flush=True)
        differences = [
            *faults.differences,
            *queries.differences(),
            *reservations.differences(),
            *services.differences(),
        ]
        reservations.close()
        return [*differences, *audit.differences(), *samples.differences()]
    except AssertionError:
        for node in lab.lab.nodes:
            print(f"--- {node.name}", *status.last_log_lines(node, LOG_LINES), sep="\n", file=sys.stderr)
        raise
    finally:
        faults.close()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
