"""Run a lab under load with random faults, then report anything that was lost, duplicated or leaked.

    python -m tests.end_to_end.endurance --for 1h --seed 7
    python -m tests.end_to_end.endurance --for 1h --mixed          n2 and n3 switch to the released commit and back
    python -m tests.end_to_end.endurance --for 8m --released n3    n3 runs the released commit throughout
    python -m tests.end_to_end.endurance --for 1h --protected      hosts are lost with their disks, but no job may be

The test needs root, LXC and BusyBox. It submits jobs of all kinds to all nodes (load.py), rolls out services and wakes
sites (service_load.py), and creates and removes reservations (reservations.py). Meanwhile it kills agents and hosts,
cuts links, fills disks, removes and returns data directories, restores backups and flushes firewalls (faults.py). With
--protected, the lab has five nodes, and the faults are those of an HA cluster (ha_faults.py). A schedule then runs
throughout (schedule_load.py), and secrets, tokens, settings and services change (state_load.py). Users keep querying
their jobs, and no response may be wrong (queries.py).

At the end, all faults are repaired and the remaining jobs are cancelled. The cluster's records are then compared with
the logs that the tasks wrote themselves (audit.py). The agents' resource usage and response times must not have grown
(samples.py).

If there are differences, the test prints one line for each and exits with code 1. The lab is always removed. The same
seed produces the same faults, but their timing varies on real machines.
"""

import argparse
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from fofoca_cli.lab import status
from node.base.notation.quantities import parse_duration
from tests.end_to_end.command_line import CommandLine, lab_leftovers
from tests.end_to_end.endurance.audit import Audit
from tests.end_to_end.endurance.faults import Faults
from tests.end_to_end.endurance.ha_faults import HA_NODES, HaFaults
from tests.end_to_end.endurance.load import Load
from tests.end_to_end.endurance.queries import Queries
from tests.end_to_end.endurance.reservations import Reservations
from tests.end_to_end.endurance.samples import Samples
from tests.end_to_end.endurance.schedule_load import ScheduleLoad
from tests.end_to_end.endurance.service_load import ServiceLoad
from tests.end_to_end.endurance.state_load import StateLoad
from tests.end_to_end.slurm.accounts import User
from tests.upgrade import released
from tests.upgrade.mixed_lab import NODES, MixedLab

LOG_LINES = 40
"""The number of log lines to print from each node if the run itself fails."""
PAUSE_S = 0.75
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
    parser.add_argument("--only", default="", metavar="FAULTS", help="with --protected, such as power_cut,clock_jump")
    parser.add_argument("--pause", type=float, default=PAUSE_S, metavar="SECONDS", help="the mean time between jobs")
    parser.add_argument("--logs", type=Path, metavar="DIRECTORY", help="copy the agents' logs there at the end")
    options = parser.parse_args(arguments)
    print(f"seed {options.seed}", file=sys.stderr)
    with tempfile.TemporaryDirectory(prefix="fofoca-endurance.") as directory:
        old = Path(directory) / "released"
        links = Path(directory) / "links"
        links.mkdir()
        old.mkdir()
        Path(directory).chmod(0o755)
        former = frozenset(filter(None, options.released.split(",")))
        if bool(former) + options.mixed + options.protected > 1:
            parser.error("--released, --mixed and --protected don't go together")
        if (former or options.mixed) and (error := released.export(old)):
            parser.error(error)
        lab = MixedLab(f"endure{os.getpid()}", old, links, HA_NODES if options.protected else NODES)
        if options.protected:
            lab.enable_clocks()
        slurm = Path(directory) / "slurm"
        user = User(f"fofoca-e{os.getpid() % 100_000}", CommandLine(lab.fofoca.lab), str(slurm))
        try:
            subprocess.run(["useradd", "--create-home", "--shell", "/bin/sh", user.name], check=True)
            if former:
                lab.up("--memory", MEMORY)
                lab.run_present_on(frozenset(NODES) - former)
            else:
                protected = ["--protected"] if options.protected else []
                present = frozenset() if options.mixed else frozenset(lab.nodes)
                lab.up("--memory", MEMORY, "--overcommit", "auto", *protected, present=present)
                if options.mixed:  # Nodes can be rolled back only while the cluster version is held.
                    (Path(lab.node("n1").data) / "hold-version").touch()
                    lab.run_present_on(frozenset(lab.nodes))
                lab.fofoca.ok("slurm", "install", slurm)
            differences = endure(lab, user, options)
        finally:
            if options.logs and lab.present:
                options.logs.mkdir(parents=True, exist_ok=True)
                for path in Path(lab.node("n1").log).parent.glob("n*.log*"):
                    shutil.copy(path, options.logs)
            lab.fofoca("lab", "down")
            subprocess.run(["userdel", "--remove", user.name], capture_output=True, check=False)
    differences += [f"left behind: {line}" for line in lab_leftovers(lab.fofoca.lab)]
    print("\n".join(differences) or "nothing was lost, doubled or left behind")
    return 1 if differences else 0


def endure(lab: MixedLab, user: User, options: argparse.Namespace) -> list[str]:
    """Apply load and faults, repair all faults, and return the differences that the final audit finds."""
    rng = random.Random(options.seed)
    duration_s = parse_duration(options.lasts)
    load = Load(lab, user, random.Random(rng.random()))
    state = StateLoad(lab, load, random.Random(rng.random()), enabled=options.protected)
    faults: Faults
    if options.protected:
        faults = HaFaults(lab, load, random.Random(rng.random()), duration_s, options.only)
        faults.before_key_removal = state.before_key_removal
    else:
        faults = Faults(lab, load, random.Random(rng.random()), mixed=options.mixed)
    schedule = ScheduleLoad(lab, load, enabled=options.protected)
    services = ServiceLoad(lab, load, random.Random(rng.random()))
    samples = Samples(lab, load)
    queries = Queries(lab, load, Path(user.commands), random.Random(rng.random()))
    reservations = Reservations(lab, load, random.Random(rng.random()))
    parts = load, services, reservations, queries, schedule, state, faults
    try:
        faults.prepare()
        services.warm_up()
        audit = Audit(lab, load, protected=options.protected)
        schedule.create()
        started_s = reported_s = time.monotonic()
        while (now := time.monotonic()) < started_s + duration_s:
            load.step()
            services.step(now)
            reservations.step(now)
            queries.step(now, faults.affected)
            samples.step(now)
            schedule.step(now)
            state.step(now)
            faults.step(now)
            if now > reported_s + REPORT_EVERY_S:
                reported_s = now
                print(f"{now - started_s:5.0f} s:", *parts, sep="; ", file=sys.stderr, flush=True)
            time.sleep(rng.uniform(0.0, 2 * options.pause))
        faults.heal()
        print("all is healed", *parts, f"\n{samples}", sep="; ", file=sys.stderr, flush=True)
        differences = [
            *faults.differences,
            *schedule.differences(),
            *queries.differences(),
            *reservations.differences(),
            *services.differences(),
        ]
        reservations.close()
        return [*differences, *audit.differences(), *state.differences(), *samples.differences()]
    except AssertionError:
        for node in lab.lab.nodes:
            print(f"--- {node.name}", *status.last_log_lines(node, LOG_LINES), sep="\n", file=sys.stderr)
        raise
    finally:
        faults.close()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The lab is removed in that case too.
    sys.exit(main(sys.argv[1:]))
