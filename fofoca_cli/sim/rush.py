"""`fofoca sim rush`: replay a morning rush of sites, and find the number of hosts that it needs."""

from dataclasses import asdict
from typing import Any

import click

from fofoca_cli import output
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError
from node.base.notation.quantities import parse_duration, parse_size
from scheduler.model.formatting import format_count
lazy from sim.agents.site_rush import Rush, RushResult, fewest_hosts, replay

HOSTS_MAX = 100
DURATION_MAX_S = 3600.0


@click.command(short_help="Find the number of hosts that a rush of visitors to sites needs.")
@click.option("--sites", type=click.IntRange(1, 20_000), required=True, help="Number of sites.")
@click.option("--busy", type=click.IntRange(1), required=True, help="Number of sites that get visitors in the rush.")
@click.option("--peak", metavar="SIZE", required=True, help="Memory of a busy site.")
@click.option("--idle", metavar="SIZE", default="10M", show_default=True, help="Memory of a site without visitors.")
@click.option("--limit", metavar="SIZE", default="256M", show_default=True, help="Memory limit of a site.")
@click.option("--host-memory", metavar="SIZE[,SIZE...]", required=True,
              help="Allocatable memory of a host. A list replays exactly these hosts.")  # fmt: skip
@click.option("--hosts", type=click.IntRange(1, HOSTS_MAX), help="Replay this number of hosts instead of searching.")
@click.option("--arrival", metavar="TIME", default="10s", show_default=True, help="Time in which the busy sites wake.")
@click.option(
    "--growth", metavar="TIME", default="1s", show_default=True, help="Time in which a site reaches its peak."
)
@click.option("--days", type=click.IntRange(1, 7), default=1, show_default=True,
              help="Replay this many days and report the last. On the first, no peaks are known.")  # fmt: skip
@click.option("--seed", type=int, default=1, show_default=True, help="Random seed.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def rush(host_memory: str, hosts: int | None, as_json: bool, **load: Any) -> None:
    """Replay a quiet night and a morning rush of scale-to-zero sites with the agents' code, on ever more hosts until no
    request fails.

    Every site is visited once at night, and is then frozen. The model covers memory without swap, and not CPU. The exit
    code is 1 if requests fail in the last replay.
    """
    scenario = _read_rush(**load)
    sizes = [parse_size(text.strip(), "--host-memory") for text in host_memory.split(",")]
    if len(sizes) > 1 and hosts is not None:
        raise CommandError("Use either --hosts or a list of sizes in --host-memory, not both.")
    if len(sizes) > HOSTS_MAX:
        raise CommandError(f"--host-memory lists {len(sizes)} hosts, but the limit is {HOSTS_MAX}.")
    if min(sizes) < scenario.peak_bytes:
        raise CommandError("A busy site does not fit on a host. Raise --host-memory, or lower --peak.")
    is_search = hosts is None and len(sizes) == 1
    results = fewest_hosts(scenario, sizes[0], HOSTS_MAX) if is_search else [replay(scenario, sizes * (hosts or 1))]
    needed = results[-1].hosts if is_search and results and not results[-1].failures else None
    if as_json:
        output.print_json({"hosts_needed": needed, "replays": [asdict(result) for result in results]})
    elif results:
        _print_results(results)
        if needed:
            print(f"\nThis rush needs {format_count(needed, 'host')} of {output.size(sizes[0])}.")
    if is_search and not needed:
        raise CommandError(f"This rush needs more than {HOSTS_MAX} hosts. Try a larger --host-memory.", TASK_FAILED)
    if results[-1].failures:
        raise CommandError(f"Requests fail {results[-1].failures} times. Add hosts or memory.", TASK_FAILED)


def _read_rush(peak: str, idle: str, limit: str, arrival: str, growth: str, **counts: Any) -> Rush:
    scenario = Rush(
        limit_bytes=parse_size(limit, "--limit"),
        idle_bytes=parse_size(idle, "--idle"),
        peak_bytes=parse_size(peak, "--peak"),
        arrival_s=parse_duration(arrival, "--arrival"),
        growth_s=parse_duration(growth, "--growth"),
        **counts,
    )
    if scenario.busy > scenario.sites:
        raise CommandError(f"--busy {scenario.busy} exceeds --sites {scenario.sites}. The busy sites are among these.")
    if not 0 < scenario.idle_bytes <= scenario.peak_bytes <= scenario.limit_bytes:
        raise CommandError(f"--peak {peak} must be between --idle {idle} and --limit {limit}, and all must exceed 0.")
    if max(scenario.arrival_s, scenario.growth_s) > DURATION_MAX_S:
        raise CommandError("--arrival and --growth can be at most one hour.")
    return scenario


_print_results: output.Table[RushResult] = output.Table(
    HOSTS=lambda result: result.hosts,
    FROZEN=lambda result: result.frozen,
    THAWS=lambda result: result.thaws,
    STARTS=lambda result: result.starts,
    KILLS=lambda result: result.kills,
    TIMEOUTS=lambda result: result.timeouts,
    FULLEST=lambda result: f"{result.fullest_percent}%",
)
