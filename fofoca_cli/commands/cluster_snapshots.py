"""`fofoca cluster snapshots`: list the automatic backups of the cluster's state."""

from pathlib import Path

import click

from fofoca.local_system import require_linux
from fofoca_cli import output
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from scheduler.core.clock import format_time
lazy from fofoca.documents import SnapshotDocument, SnapshotsDocument
lazy from node.features.backup.snapshot_directory import SnapshotDirectory


def _row(snapshot: SnapshotDocument) -> tuple[str, ...]:
    notes = [f"lacks {snapshot['missing']}" if snapshot["missing"] else "complete"]
    if snapshot["empty"]:
        notes.append("no workloads")
    if snapshot["earlier_cluster"]:
        notes.append("of an earlier cluster")
    size = output.size(snapshot["size_bytes"])
    return format_time(snapshot["unix_s"]), size, ", ".join(notes), ",".join(snapshot["nodes"]) or "-", snapshot["file"]


def _print(listing: SnapshotsDocument) -> None:
    if listing["snapshots"]:
        output.print_table(("TIME", "SIZE", "STATE", "NODES", "FILE"), map(_row, listing["snapshots"]))
    else:
        print("There is no snapshot yet. The first one is taken within minutes, from cluster version 11 on.")
    if listing["failure"]:
        print(listing["failure"])
    if not listing["has_other_copy"]:
        print(
            "No other host has a copy of the cluster's state. Add a host or free space on one, or copy the file of "
            "`fofoca cluster backup` to another machine."
        )


def _read_directory(root: Path) -> SnapshotsDocument:
    require_linux("`fofoca cluster snapshots DIRECTORY`", or_macos=True)
    directory = SnapshotDirectory(root)
    try:
        snapshots = sorted(directory.scan(), key=lambda snapshot: -snapshot.unix_s)
    except OSError as error:
        raise CommandError(f"Cannot read {error.filename}: {error.strerror}.") from None
    if not snapshots:
        raise CommandError(f"{root} has no snapshots. Name a directory such as /var/lib/fofoca/snapshots.")
    documents: list[SnapshotDocument] = [
        {
            "file": str(directory.path(snapshot)),
            "unix_s": snapshot.unix_s,
            "size_bytes": snapshot.size_bytes,
            "nodes": [],
            "missing": snapshot.missing,
            "empty": snapshot.is_empty,
            "earlier_cluster": False,
        }
        for snapshot in snapshots
    ]
    return {"snapshots": documents, "failure": "", "has_other_copy": True}


@click.command("snapshots", short_help="List the automatic backups of the cluster's state.")
@click.argument("directory", required=False, type=click.Path(exists=True, file_okay=False, path_type=Path))
@output.json_option(_print)
@connect.connection_options
def snapshots(directory: Path | None) -> SnapshotsDocument:
    """List the daily snapshots of the cluster's state, and the nodes that store them. This requires the admin role.

    With DIRECTORY, list the snapshots there, which needs no cluster. `fofoca cluster restore` takes their files.
    """
    if directory is not None:
        return _read_directory(directory)
    return connect.agents().get_cluster_snapshots().json()
