"""The files that describe a cluster, and the options with which every `sim` command takes them."""

import functools
import re
from pathlib import Path
from typing import Any, NamedTuple

import click

from fofoca_cli.sim.inputs import Command
from fofoca_cli.support.exit_codes import CommandError
lazy from sim.planning.live_snapshot import SNAPSHOT_BYTES_MAX
lazy from sim.text_files import read_text

LIVE = "live"
HEADER_LINES_MAX = 10
"""The header of a table can follow a title."""
_CONTENTS = {"cluster": "the nodes", "settings": "settings", "assoc": "associations", "qos": "QOS"}
_OPTIONS = [
    click.argument("side", required=False, metavar="[CLUSTER]"),
    click.option("--cluster", "--slurm-conf", metavar="CLUSTER",
        help="The cluster that ran the jobs, instead of the argument: a slurm.conf, a cluster file, a snapshot, or "
             "`live`. The files of the next three options can also follow it after commas."),
    click.option("--settings", metavar="FILE.json",
        help="Partitions, accounts, shares and limits, as printed by `fofoca settings show --json`."),
    click.option("--assoc", metavar="FILE", help="Output of `sacctmgr --parsable2 show associations`."),
    click.option("--qos", metavar="FILE", help="Output of `sacctmgr --parsable2 show qos`."),
]  # fmt: skip


class ClusterFiles(NamedTuple):
    cluster: str | None = None
    """The nodes, or LIVE."""
    settings: str | None = None
    """A file that replaces the cluster's own settings."""
    assoc: str | None = None
    qos: str | None = None

    def __str__(self) -> str:
        return ",".join(filter(None, self))

    def replacing(self, others: ClusterFiles) -> ClusterFiles:
        return ClusterFiles(*(own or other for own, other in zip(self, others, strict=True)))


def parse_files(side: str | None, **named: str | None) -> ClusterFiles:
    """Sort the comma-separated files of `side` by their contents. Raises CommandError if two have the same purpose."""
    files = {kind: path for kind, path in named.items() if path is not None}
    for path in [side] if side and Path(side).is_file() else filter(None, (side or "").split(",")):
        kind = _kind_of(path)
        if kind in files:
            raise CommandError(f"Both {files[kind]} and {path} describe {_CONTENTS[kind]}. Remove one of them.")
        files[kind] = path
    return ClusterFiles(**files)


def cluster_options(command: Command) -> Command:
    """Add the argument CLUSTER and the options that describe a cluster, and pass them as the argument `files`."""

    @functools.wraps(command)
    def collect(*context: Any, side: str | None, cluster: str | None, **options: Any) -> Any:
        if side is not None and cluster is not None:
            raise CommandError(f"Both {side} and {cluster} describe the cluster. Remove one of them.")
        files = parse_files(side or cluster, **{kind: options.pop(kind) for kind in ("settings", "assoc", "qos")})
        if files.cluster is None and (side or cluster or files.assoc or files.qos):
            raise CommandError(f"{files} describes no nodes. Add a cluster, as in slurm.conf,{files} or live,{files}.")
        return command(*context, files=files, **options)

    for option in reversed(_OPTIONS):
        option(collect)
    return collect


def _kind_of(path: str) -> str:
    if path == LIVE or Path(path).is_fifo():  # A pipe can be read only once.
        return "cluster"
    text = read_text(path, SNAPSHOT_BYTES_MAX).lstrip()
    if re.match(r"\[\s*[{\]]", text):
        return "settings"
    if text.startswith("{"):
        return "cluster"
    for line in text.splitlines()[:HEADER_LINES_MAX]:
        if "=" in line or "#" in line:
            continue
        columns = {column.strip('" ') for column in re.split(r"[|,;\t]", line.lower())}
        if {"account", "user"} <= columns:
            return "assoc"
        if "name" in columns:
            return "qos"
    return "cluster"
