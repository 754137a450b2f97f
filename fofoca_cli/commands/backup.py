"""`fofoca node backup`, `restore` and `repair`: maintain an agent's ledger."""

from collections.abc import Mapping
from functools import partial
from pathlib import Path

import click
lazy import trio

from fofoca.local_system import require_linux
from fofoca.routes import API
from fofoca_cli import output
from fofoca_cli.local_config import config_option, load_local_config
from fofoca_cli.progress import with_progress
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError
from node.base.errors import InvalidValue
from scheduler.core.clock import format_time
from scheduler.model.formatting import abbreviate_list
lazy from node.agent.data_directory import DataDirectory
lazy from node.config.agent import AgentConfig
lazy from node.ledger import replacement
lazy from node.ledger.factory import ConfiguredLocator, RecordOwner, repair_record
lazy from node.ledger.home_record import RecordLocator
lazy from node.ledger.managed_etcd.local_member import LocalMember
lazy from node.ledger.replacement import Repair, read_download

BACKUP_TIMEOUT_S = 600.0
LOST_SHOWN_MAX = 20
SHOWN_TABLES = ("jobs", "tasks", "settings", "sites")
"""The ledger tables whose row counts are shown to operators."""


@click.command(short_help="Back up the ledger of a running agent.")
@click.argument("path", metavar="FILE", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def backup(path: Path, as_json: bool) -> None:
    """Write a snapshot of the agent's ledger to FILE. The agent keeps running.

    The backup contains the jobs submitted through this node, and the cluster settings except volume quotas.
    Only administrators can create one, because it includes the command and environment of every job.

    A highly available (HA) cluster stores its ledgers in etcd and refuses this command. To back up a whole cluster,
    with or without HA, use `fofoca cluster backup`.
    """
    require_linux("`fofoca node backup`")
    if _is_missing(path.parent):
        raise CommandError(f"Cannot write {path}: the directory {path.parent} does not exist. Create it first.")
    chunks = connect.agents().get_stream(API.get_node_backup(), BACKUP_TIMEOUT_S)
    temporary_path = path.with_name(f".{path.name}.new")
    try:
        output.write_atomically(temporary_path, with_progress(chunks, "Downloading the ledger: "), 0o600)
        snapshot = read_download(temporary_path)  # validate it before it replaces an older backup
        temporary_path.replace(path)
    finally:
        temporary_path.unlink(missing_ok=True)
    origin_node = snapshot.origin.node if snapshot.origin else ""
    size_bytes = path.stat().st_size
    if as_json:
        rows = {table: len(snapshot.rows.get(table, {})) for table in SHOWN_TABLES}
        output.print_json({"file": str(path), "node": origin_node, "size_bytes": size_bytes, **rows})
    else:
        print(f"{path}: {_format_row_counts(snapshot.rows)} from {origin_node}, {output.size(size_bytes)}")


@click.command(short_help="Restore the ledger from a backup.")
@click.argument("path", metavar="FILE", type=click.Path(dir_okay=False, path_type=Path))
@config_option
def restore(path: Path, config: Path | None) -> None:
    """Replace this host's ledger with a backup. Stop the agent first. Containers keep running.

    Jobs submitted after the backup are lost, and tasks that finished after the backup may run again. The previous
    ledger is saved next to the new one.

    A highly available (HA) cluster stores its ledgers in etcd and refuses this command. To restore a whole cluster,
    with or without HA, use `fofoca cluster restore`.
    """
    require_linux("`fofoca node restore`")
    settings = load_local_config(config)
    if settings.ledger.kind == "etcd":
        raise CommandError(
            f"Cannot restore the ledger of {settings.node_name}: it is stored in etcd. Use `fofoca cluster restore`."
        )
    if _ledger_location(settings).etcd is not None:
        raise CommandError(
            f"Cannot restore the ledger of {settings.node_name}: it is replicated across several hosts, so the backup "
            "would be ignored. Run `fofoca cluster enable-ha --off` first to store each ledger on its own host."
        )
    _require_data_directory(settings, "restore")
    try:
        restored, previous = replacement.restore(DataDirectory(settings.data_dir).ledger, path, settings.node_name)
    except InvalidValue as error:
        raise CommandError(f"Cannot restore {path} on {settings.node_name}. {error.expected}") from None
    when = format_time(restored.origin.unix_s) if restored.origin else "the backup"
    print(
        f"Restored the ledger of {settings.node_name} from {when}: {_format_row_counts(restored.rows)}. "
        "Start the agent now."
    )
    _print_previous_ledger(previous)


@click.command(short_help="Recover the readable data of a damaged ledger.")
@click.option("--accept-loss", is_flag=True, help="Repair the ledger and discard unreadable data.")
@config_option
def repair(accept_loss: bool, config: Path | None) -> None:
    """Check this host's ledger for damage and report which data can be recovered. Stop the agent first.

    With --accept-loss, the ledger is replaced with the recoverable data, and the damaged ledger is saved next to it.
    Without the option, nothing is changed, and the exit code is 1 if there is damage. A backup may contain more data.
    See `fofoca node restore`.
    """
    require_linux("`fofoca node repair`")
    settings = load_local_config(config)
    _require_data_directory(settings, "repair")
    directory = DataDirectory(settings.data_dir)
    report = replacement.repair(directory.ledger, settings.node_name, used=directory.was_used, accept_loss=accept_loss)
    if report.why:
        print(report.why)
        _print_loss(report)
    has_etcd_damage = _ledger_location(settings).etcd is not None and _is_damaged_in_etcd(
        settings, directory.ledger, accept_loss
    )
    if not report.why and not has_etcd_damage:
        print(f"The ledger of {settings.node_name} is intact.")
        return
    if not accept_loss:
        print("Nothing was changed. Add --accept-loss to continue with the recoverable data.")
        raise click.exceptions.Exit(TASK_FAILED)
    print(f"Repaired the ledger of {settings.node_name}. Start the agent now.")
    _print_previous_ledger(report.former)


def _is_missing(path: Path) -> bool:
    """Return whether a path does not exist. Other errors are left to the operation that uses the path."""
    try:
        path.stat()
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def _require_data_directory(settings: AgentConfig, action: str) -> None:
    """Raise CommandError if the data directory is missing. It is not created, because its disk may be unmounted."""
    if _is_missing(settings.data_dir):
        raise CommandError(
            f"Cannot {action} the ledger of {settings.node_name}: the data directory {settings.data_dir} does not "
            "exist. Mount its disk or create it, and try again."
        )


def _ledger_location(settings: AgentConfig) -> RecordLocator:
    """Return the location where this host's ledger is stored."""
    local_member = LocalMember(settings, settings.data_dir)
    if local_member.has_external_etcd:
        return ConfiguredLocator(settings.ledger)
    return local_member.place


def _is_damaged_in_etcd(settings: AgentConfig, path: Path, accept_loss: bool) -> bool:
    name = settings.node_name
    owner = RecordOwner(cluster=settings.cluster.name, home=name, node=name)
    bad_rows = trio.run(
        partial(repair_record, settings.ledger, path, owner, _ledger_location(settings), accept_loss=accept_loss)
    )
    for row in bad_rows[:LOST_SHOWN_MAX]:
        print(f"Unreadable in etcd: {row.table}/{row.key} ({row.why})")
    return bool(bad_rows)


def _print_loss(report: Repair) -> None:
    print(f"Recoverable: {_format_row_counts(report.rows)}")
    if report.lost:
        print(f"Unreadable: {abbreviate_list(report.lost, LOST_SHOWN_MAX)}")


def _print_previous_ledger(previous: Path | None) -> None:
    if previous is not None:
        print(f"The previous ledger was saved as {previous}. Remove it when you no longer need it.")


def _format_row_counts(rows: Mapping[str, Mapping[str, bytes]]) -> str:
    counts = [(len(rows.get(table, {})), table) for table in SHOWN_TABLES]
    return ", ".join(f"{count} {table if count != 1 else table[:-1]}" for count, table in counts)
