"""`fofoca sim model`: generate synthetic traces for the other `sim` commands."""

from math import inf
from typing import Any

import click

from fofoca_cli.sim.progress import check_writable, open_result
lazy from sim.replay import workload
lazy from sim.traces.swf import write_swf


@click.group(short_help="Generate a synthetic workload.")
def model() -> None:
    """Generate a trace of batch jobs or containers from a statistical model. The same seed produces the same file."""


@model.command(short_help="Generate batch jobs (Lublin-Feitelson model).")
@click.option("-o", "--output", required=True, metavar="OUT.swf", help="Output file.")
@click.option("--jobs", type=int, default=10_000, show_default=True, help="Number of jobs.")
@click.option("--processors", type=int, default=256, show_default=True, help="Number of processors in the cluster.")
@click.option("--load", type=float, default=0.8, show_default=True, help="Ratio of demand to the cluster's capacity.")
@click.option(
    "--users", type=int, default=100, show_default=True, help="Maximum number of users. A few users submit most jobs."
)
@click.option("--seed", type=int, default=1, show_default=True, help="Random seed.")
def lublin(output: str, processors: int, **options: Any) -> None:
    """Generate batch jobs from the model of Lublin and Feitelson (JPDC 2003), with run time estimates added.

    Many job sizes are powers of two, run times depend on size, and arrivals follow a daily cycle. Replay the trace with
    `fofoca sim run OUT.swf`.
    """
    check_writable("--output", output)
    work = workload.lublin(processors=processors, **options)
    with open_result(output) as out:
        write_swf(out, work, processors, [None] * len(work))


@model.command(short_help="Generate containers that arrive and leave.")
@click.option("-o", "--output", required=True, metavar="OUT.csv", help="Output file.")
@click.option("--count", type=int, default=10_000, show_default=True, help="Number of containers.")
@click.option("--per-second", type=float, default=1.0, show_default=True, help="Mean number of arrivals per second.")
@click.option("--mean-stay", "mean_stay_s", type=float, default=3600.0, show_default=True, metavar="SECONDS",
              help="Mean lifetime of a container. Lifetimes are exponentially distributed.")  # fmt: skip
@click.option("--swing", "day_swing", type=float, default=0.5, show_default=True,
    help="Daily variation of the arrival rate, from 0 (constant) to 1 (between zero and twice the mean).")  # fmt: skip
@click.option("--seed", type=int, default=1, show_default=True, help="Random seed.")
def services(output: str, **options: Any) -> None:
    """Generate containers that arrive as a Poisson process with a daily cycle.

    Replay the trace with `fofoca sim run --cluster CLUSTER.toml --pods OUT.csv --arrivals trace`.
    """
    check_writable("--output", output)
    containers = workload.services(**options)
    with open_result(output) as out:
        out.write("cpu_milli,memory_mib,creation_time,deletion_time\n")
        for container in containers:
            departure_s = "" if container.stay_s == inf else f"{container.arrive_s + container.stay_s:.3f}"
            out.write(f"{container.cpu_milli},{container.memory_mib},{container.arrive_s:.3f},{departure_s}\n")
