"""`fofoca sim gossip` and `fofoca sim world`: deterministic simulations of the agents' real state machines."""

import sys
from typing import Any

import click

from fofoca_cli import output
from fofoca_cli.progress import replace_line
from fofoca_cli.support.exit_codes import INTERRUPTED, TASK_FAILED, CommandError
lazy from sim.faults.shrink import format_shrunk, shrink
lazy from sim.faults.world import format_world, run_world
lazy from sim.gossip.run import format_report, run_gossip


@click.command(short_help="Simulate gossip in a large cluster.")
@click.option("--nodes", type=int, default=100, show_default=True, help="Number of nodes, from 2 to 5000.")
@click.option("--seed", type=int, default=1, show_default=True, help="Random seed.")
@click.option(
    "--duration", "duration_s", type=float, default=120.0, show_default=True, help="Duration in virtual seconds."
)
@click.option(
    "--loss", type=click.FloatRange(0, 1), default=0.0, show_default=True, help="Fraction of packets that are lost."
)
@click.option(
    "--delay-ms", type=click.FloatRange(0), default=1.0, show_default=True, help="Maximum packet delay in milliseconds."
)
@click.option(
    "--updates", type=click.IntRange(0), default=20, show_default=True, help="Number of state updates to gossip."
)
@click.option(
    "--agents-killed",
    type=click.IntRange(0),
    default=4,
    show_default=True,
    help="Number of agents to kill while their hosts stay up.",
)
@click.option("--hosts-crashed", type=click.IntRange(0), default=4, show_default=True, help="Number of hosts to crash.")
@click.option(
    "--starved",
    type=click.IntRange(0),
    default=0,
    show_default=True,
    help="Number of nodes that are periodically starved of CPU.",
)
@click.option("--partition", "partition_s", type=click.FloatRange(0), default=0.0, show_default=True,
              help="First split the cluster in half for this many seconds.")  # fmt: skip
@click.option("--rules", type=click.Choice(["fofoca", "memberlist"]), default="fofoca", show_default=True,
              help="Use Fofoca's timing, or memberlist's LAN defaults.")  # fmt: skip
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def gossip(nodes: int, seed: int, delay_ms: float, as_json: bool, **script: Any) -> None:
    """Simulate gossip, and report how quickly updates and failures propagate, how often nodes are wrongly declared
    dead, and the bandwidth used.

    The same options always produce the same report.
    """
    try:
        report = run_gossip(nodes, seed, delay_max_s=delay_ms / 1000, **script)
    except ValueError as error:
        raise CommandError(str(error)) from None
    if as_json:
        output.print_json(report.as_dict())
    else:
        print(format_report(report))


@click.command(short_help="Simulate the scheduler with injected faults.")
@click.option("--nodes", type=click.IntRange(1, 1000), help="Number of nodes. [default: random]")
@click.option("--homes", type=click.IntRange(1, 1000), help="Number of nodes that accept jobs. [default: random]")
@click.option("--jobs", type=click.IntRange(1, 100_000), help="Number of jobs. [default: random]")
@click.option("--seed", type=int, default=1, show_default=True, help="Random seed.")
@click.option(
    "--seeds", type=click.IntRange(1), default=1, show_default=True, help="Number of consecutive seeds to run."
)
@click.option("--gossip", is_flag=True, help="Detect failures with real gossip instead of a simplified model.")
@click.option("--trace", is_flag=True, help="Print every event.")
@click.option("--shrink", "shrinks", is_flag=True, help="Reduce a failing seed to a few steps and print them.")
def world(
    nodes: int | None,
    homes: int | None,
    jobs: int | None,
    seed: int,
    seeds: int,
    gossip: bool,
    trace: bool,
    shrinks: bool,
) -> None:
    """Simulate complete nodes under crashes, partitions and message loss, and check Fofoca's guarantees.

    The exit code is 1 if a guarantee is violated. Run the reported seed again to reproduce the violation.
    """
    if nodes is not None and homes is not None and homes > nodes:
        raise CommandError(f"--homes: {homes} is not valid. The value must not exceed --nodes ({nodes}).")
    tried = failed = 0
    try:
        for run_seed in range(seed, seed + seeds):
            result = run_world(run_seed, nodes, homes, jobs, gossip=gossip, traced=trace)
            tried += 1
            if not result.passed:
                failed += 1
            if seeds > 1 and sys.stderr.isatty():
                replace_line(f"{tried} of {seeds}, {failed} failed")
            if seeds == 1 or not result.passed:
                print(format_world(result), flush=True)
                if shrinks and not result.passed:
                    print(format_shrunk(shrink(result)), flush=True)
    except KeyboardInterrupt:
        _print_summary(tried, seed, failed)
        raise CommandError(f"The simulation was interrupted after {tried} of {seeds} seeds.", INTERRUPTED) from None
    if seeds > 1:
        _print_summary(tried, seed, failed)
    if failed:
        raise click.exceptions.Exit(TASK_FAILED)


def _print_summary(tried: int, seed: int, failed: int) -> None:
    if sys.stderr.isatty():
        replace_line("")
    print(f"{tried} seeds starting at {seed}: {failed or 'none'} violated a guarantee", flush=True)
