"""`fofoca sim snapshot`: write the live cluster with its jobs, or only its nodes, to a file for the simulator."""

import sys
from pathlib import Path

import click

from fofoca_cli.sim import snapshot_client
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
lazy from sim.planning.cluster import format_snapshot
lazy from sim.planning.live_snapshot import encode_live


@click.command(short_help="Save a snapshot of the cluster and its jobs.")
@click.option(
    "-o", "--output", metavar="FILE", help="Output file. A .toml file contains only the nodes. [default: stdout]"
)
@connect.connection_options
def snapshot(output: str | None) -> None:
    """Save the nodes, settings and unfinished jobs of the live cluster, for `fofoca sim what-if --snapshot` and `fofoca
    sim run --cluster`.

    Only operators can take a snapshot. It does not change the cluster, and it contains no commands, environment
    variables or secrets.

    If the output file ends in .toml, write an editable cluster file that contains only the live nodes.
    """
    skipped: list[str] = []
    try:
        if output is not None and output.endswith(".toml"):
            text, skipped = format_snapshot(connect.agents().list_nodes().json())
        else:
            copy = snapshot_client.fetch_snapshot()
            text = encode_live(copy).decode()
        if output is None:
            print(text, end="")
        else:
            Path(output).write_text(text, encoding="utf-8", newline="\n")
    except OSError as error:
        raise CommandError(f"--output: Cannot write {output}: {error.strerror}.") from None
    if skipped:
        print(f"skipped nodes that are not alive: {', '.join(skipped)}", file=sys.stderr)
    elif output is not None and not output.endswith(".toml"):
        print(", ".join(f"{count} {name.replace('_', ' ')}" for name, count in copy.counts.items()), file=sys.stderr)
