"""`fofoca cluster backup` and `restore`: save a whole cluster in one file, and recreate it on new hosts."""

import os
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, cast
lazy from tempfile import TemporaryFile

import click

from fofoca.local_system import require_linux
from fofoca.routes import API
from fofoca.warning_kinds import as_advice
from fofoca_cli import output
from fofoca_cli.commands import host_start
from fofoca_cli.progress import with_progress
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from fofoca_cli.support.risk_prompt import print_warning
from scheduler.core.clock import format_time
from scheduler.model.formatting import abbreviate_list
lazy from fofoca_cli.base.high_availability import set_high_availability
lazy from fofoca_cli.commands.backup_attachments import with_attachments
lazy from node.agent import removal
lazy from node.agent.data_directory import DataDirectory
lazy from node.agent.earlier_formats import backed_up_files
lazy from node.config import agent
lazy from node.config.agent import AgentConfig
lazy from node.features.backup import archive, stored_data
lazy from node.features.backup import restore as restoring
lazy from node.features.backup.archive import (
    MAGIC,
    STREAM_MAGIC,
    Archive,
    BackupError,
    BackupSummary,
    ClusterBackup,
    Recipient,
)
lazy from node.features.backup.missing import Stranded, find_stranded
lazy from node.features.backup.restore import require_complete_snapshot, require_readable, require_restorable
lazy from node.features.backup.snapshot_directory import SnapshotDirectory
lazy from node.features.backup.stored_data import DataDirectorySource, Source, missing_images
lazy from node.features.backup.summary import summarize
lazy from node.history import segment_file
lazy from node.ledger.factory import in_use
lazy from node.peers.joining import host_setup

TIMEOUT_S = 900.0
PASSPHRASE_LENGTH_MIN = 8
NAMES_SHOWN_MAX = 20

_file_argument = click.argument("file", metavar="FILE", type=click.Path(dir_okay=False, path_type=Path))
_passphrase_option = click.option(
    "--passphrase-file",
    metavar="FILE",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Read the backup's passphrase from the first line of FILE, instead of prompting for it.",
)


@click.command("backup", short_help="Back up the cluster into one encrypted file.")
@_file_argument
@_passphrase_option
@click.option("--partial", is_flag=True, help="Omit the data that cannot be read, instead of failing.")
# The manual of release 0.10 has these options in a line for cron, where an error would stop the backups unnoticed.
@click.option("--images", "--files", "directory", hidden=True, help="Has no effect.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def backup(file: Path, passphrase_file: Path | None, partial: bool, directory: str | None, as_json: bool) -> None:
    """Write the cluster's state, its imported images, and the uploads and artifacts that its workloads need to FILE.
    The cluster keeps running.

    The state consists of the job records and archive, settings, services, schedules, sites, secrets and keys. The file
    is encrypted with a passphrase, and cannot be restored without it. It does not contain volumes or task logs. This
    command requires the admin role. With high availability, a majority of the etcd members must be reachable, even with
    --partial.
    """
    require_linux("`fofoca cluster backup`", or_macos=True)
    if not os.path.isdir(file.parent):
        raise CommandError(f"Cannot write {file}: the directory {file.parent} does not exist. Create it first.")
    _require_replaceable(file)
    passphrase = _read_passphrase(passphrase_file, confirm=True)
    if len(passphrase) < PASSPHRASE_LENGTH_MIN:
        raise CommandError(f"The passphrase is too short. Use at least {PASSPHRASE_LENGTH_MIN} characters.")
    if directory is not None:
        print_warning(as_advice(f"--images and --files have no effect, because {file} contains that data."))
    recipient = archive.new_recipient(passphrase)
    request = API.post_cluster_backup(
        {"public_key": recipient.public_key.hex(), "salt": recipient.salt.hex(), "partial": partial}
    )
    chunks = with_progress(connect.agents().post_stream(request, TIMEOUT_S), "Downloading the backup: ")
    contents = _save(file, chunks, passphrase, recipient, partial=partial)
    headline = f"Wrote {file} ({output.size(file.stat().st_size)})."
    _report(file, contents, summarize(contents), headline, as_json, set(contents.attached or ()))


@click.command("restore", short_help="Restore a cluster from a backup, starting with this host.")
@_file_argument
@_passphrase_option
@click.option("--check", is_flag=True, help="Only verify the backup and print its contents.")
@click.option("--keep-config", is_flag=True, help="Use the existing configuration file, and do not start the agent.")
@click.option("--part", default=1, show_default=True, type=click.IntRange(1), help="Part of a large backup to restore.")
@click.option("--partial", is_flag=True, help="Restore a snapshot even if jobs or their files are missing.")
@click.option(
    "--data-from", metavar="PATH", multiple=True, type=click.Path(exists=True, path_type=Path),
    help="Take missing images and files from another backup, or from an old host's data directory. Can be repeated.",
)  # fmt: skip
@click.option(
    "--files", metavar="DIRECTORY", type=click.Path(file_okay=False, path_type=Path),
    help="Take missing files from the directory of `fofoca cluster backup --files` of release 0.10 or older.",
)  # fmt: skip
@host_start.host_options
def restore(
    file: Path,
    passphrase_file: Path | None,
    check: bool,
    keep_config: bool,
    part: int,
    name: str | None,
    address: str | None,
    network: str | None,
    path: Path,
    force: bool,
    as_json: bool,
    partial: bool,
    data_from: tuple[Path, ...],
    files: Path | None,
) -> None:
    """Restore a cluster from FILE, with this host as its first node. Power off the old hosts first.

    Run this command on a new host instead of `fofoca cluster create`. This host takes over the jobs of all old nodes,
    and the other hosts then join it. The new hosts can have any names and addresses. Job ids are never reused.

    FILE is a backup, or one of the files that `fofoca cluster snapshots` lists. A snapshot needs no passphrase, but the
    file `key` in its directory. It contains no images or uploads, so they come from the data directory that it is in,
    and from --data-from.

    Jobs submitted after the backup are lost, and tasks that finished after the backup run again.
    """
    require_linux("`fofoca cluster restore`", or_macos=True)
    writes_config = not keep_config and part == 1 and not check
    if not writes_config and (name or address or network):
        raise click.UsageError("Cannot use --name, --address or --network with --check, --keep-config or --part.")
    with _explain_failure(f"Cannot restore {file}."):
        contents, segments, attachments = _read_backup(file, passphrase_file)
        # The agent that wrote a summary has validated the rows, which can be newer than this command.
        if contents.summary is None:
            require_readable(contents)
        summary = summarize(contents)
        sources = [attachments, *(_open_source(other, passphrase_file) for other in data_from)]
        if files is not None:
            sources.append(stored_data.FileStoreSource(files))
        supplies = stored_data.locate(stored_data.needed(contents, summary), sources)
        saved = {archive for archives in supplies.values() for archive in archives}
        contents = stored_data.with_image_names(contents, saved)
        if check:
            require_restorable(contents, part, summary.parts)
            _report(file, contents, summary, f"{file} is intact.", as_json, saved)
            return
        require_linux("`fofoca cluster restore` without --check")
        if isinstance(attachments, stored_data.DataDirectorySource) and not partial:
            require_complete_snapshot(contents, summary, saved)
        config = agent.load(path) if keep_config else host_setup.existing_config(path)
        if writes_config:
            host_start.check_host(config, force)
            address = address or host_setup.default_address()
        _restore_data(contents, segments, config, path=path, part=part, supplies=supplies)
    if writes_config:
        assert address is not None
        host_start.configure_restored_host(path, config, name, address, network, contents)
    elif keep_config and contents.keys:
        host_setup.write_key(config.key_file, contents.keys)
    headline = f"Restored part {part} of {file}." if part > 1 else f"Restored {file}."
    _report(file, contents, summary, headline, as_json, saved)
    if writes_config:
        _start_cluster(contents, config, path, as_json)
    elif keep_config:
        click.echo("Start the agent now.", err=as_json)
    else:
        click.echo("Now run `fofoca cluster join` on this host.", err=as_json)


def _save(
    file: Path, chunks: Iterable[bytes], passphrase: str, recipient: Recipient, *, partial: bool
) -> ClusterBackup:
    """Write a backup and return its contents. It replaces an older one only after it has been verified."""
    verified: list[ClusterBackup] = []

    def verify(path: Path) -> None:
        with path.open("rb") as opened:
            verified.append(archive.decrypt(opened, passphrase))

    with (
        _explain_failure("Cannot verify the downloaded backup."),
        output.atomic_writer(file, 0o600, verify) as write,
        TemporaryFile(dir=file.parent) as state,
    ):
        state.writelines(chunks)
        for piece in with_attachments(cast("BinaryIO", state), passphrase, recipient, partial=partial):
            write(piece)
    return verified[0]


def _require_replaceable(file: Path) -> None:
    """Raise CommandError if the backup would replace other data, such as its own passphrase file."""
    if not os.path.exists(file):
        return
    if os.path.isfile(file):
        with _explain_failure("Cannot check the existing file."), file.open("rb") as opened:
            start = opened.read(len(MAGIC))
            if MAGIC.startswith(start) or start == STREAM_MAGIC:  # An empty file, as from mktemp, also matches.
                return
    raise CommandError(
        f"Cannot write {file}: it exists and is not a cluster backup of this version. Choose another file name."
    )


def _restore_data(
    contents: ClusterBackup,
    segments: Iterable[bytes],
    config: AgentConfig,
    path: Path,
    part: int,
    supplies: Mapping[Source, set[Archive]],
) -> None:
    directory = DataDirectory(config.data_dir)
    rows = restoring.prepare_ledger(contents, part, config.node.number or 0)
    restoring.require_unused(directory.ledger)
    if host_setup.has_service_manager() and path == host_setup.CONFIG:
        host_setup.stop_service()
    if in_use(directory.root):
        raise BackupError(f"An agent is using {directory.root}. Stop it first.")
    restoring.require_unused(directory.ledger)  # The agent may have accepted a job before it stopped.
    removal.leave(config, forget=True)
    directory.prepare()
    # Jobs resume as soon as the agent starts, and fail without their uploads.
    stored_data.restore(supplies, directory.files, directory.images, config.images)
    if part == 1:
        for segment in segments:
            segment_file.store(directory.history, segment)
    restoring.write(contents, rows, directory.ledger, backed_up_files(directory), directory.homes, directory.objects)


def _start_cluster(contents: ClusterBackup, config: AgentConfig, path: Path, as_json: bool) -> None:
    is_running = host_start.start(path, config, as_json, joins=False)
    if is_running and "busybox:latest" not in {record.name for record in contents.objects}:
        host_start.make_image(as_json)
    if contents.ha_disabled and is_running:
        set_high_availability(connect.agents(), protected=False)
    elif contents.ha_disabled:
        click.echo("To keep high availability off, run `fofoca cluster enable-ha --off`.", err=as_json)
    click.echo("Then run `fofoca cluster invite` to add the other hosts.", err=as_json)


@contextmanager
def _explain_failure(summary: str) -> Iterator[None]:
    try:
        yield
    except BackupError as error:
        raise CommandError(f"{summary} {error}") from None
    except OSError as error:
        raise CommandError(f"{summary} {error.filename}: {error.strerror}.") from None


def _read_backup(file: Path, passphrase_file: Path | None) -> tuple[ClusterBackup, Iterable[bytes], Source]:
    """Verify a backup. Return its contents, the segments of its job archive, and the source of its images and files.

    The last two are read on demand.
    """
    with file.open("rb") as opened:
        header = opened.peek(archive.HEADER_BYTES)
        archive.require_backup(header)
        secret: archive.Secret
        if archive.is_snapshot(header):
            secret = SnapshotDirectory(file.parent).key_of(header)
        else:
            secret = _read_passphrase(passphrase_file, confirm=False)
        contents = archive.decrypt(opened, secret)
        if (contents.archived_jobs or contents.attached) and not opened.seekable():
            raise archive.BackupError("This backup must be read twice. Save it in a regular file first.")
    segments = archive.read_segments(file, secret) if contents.archived_jobs else ()
    if archive.is_snapshot(header):
        return contents, segments, stored_data.DataDirectorySource(file.resolve().parent.parent)
    return contents, segments, stored_data.BackupSource(file, secret, contents.attached or ())


def _open_source(path: Path, passphrase_file: Path | None) -> Source:
    if path.is_dir():
        return DataDirectorySource(path)
    with _explain_failure(f"Cannot read {path}."):
        _, _, source = _read_backup(path, passphrase_file)
    return source


def _read_passphrase(path: Path | None, *, confirm: bool) -> str:
    if path is not None:
        with path.open(encoding="utf-8", errors="surrogateescape") as file:
            return file.readline(4096).rstrip("\r\n")
    if not sys.stdin.isatty():
        raise CommandError("Cannot prompt for the passphrase without a terminal. Add --passphrase-file FILE.")
    return str(click.prompt("Passphrase", hide_input=True, confirmation_prompt=confirm, err=True))


def _report(
    file: Path,
    contents: ClusterBackup,
    summary: BackupSummary,
    headline: str,
    as_json: bool,
    saved: Collection[Archive],
) -> None:
    counts = summary.counts
    parts = summary.parts
    volumes = summary.volumes
    stranded = find_stranded(summary.needs, saved)
    absent_images = missing_images(contents, saved)
    if as_json:
        result: dict[str, Any] = {"file": str(file), "cluster": contents.cluster, "unix_s": contents.unix_s}
        result |= {"nodes": list(contents.ledgers), "missing": contents.missing, "images": contents.images}
        result["missing_images"] = absent_images
        if contents.archived_jobs or contents.missing_archived_jobs:
            result |= {"archived_jobs": contents.archived_jobs, "missing_archived_jobs": contents.missing_archived_jobs}
        output.print_json({**result, "volumes": volumes, "stranded": stranded._asdict(), "parts": parts, **counts})
        return
    counts_text = ", ".join(f"{count:,} {table if count != 1 else table[:-1]}" for table, count in counts.items())
    print(f"{headline} It contains cluster {contents.cluster} as of {format_time(contents.unix_s)}: {counts_text}.")
    if contents.archived_jobs:
        print(f"Its job archive has {contents.archived_jobs:,} finished jobs.")
    if contents.missing_archived_jobs:
        print(f"{contents.missing_archived_jobs:,} archived jobs are missing, because no reachable host had a copy.")
    if contents.missing:
        print(f"The jobs submitted through {', '.join(contents.missing)} are missing.")
    if volumes:
        print(f"The data of these volumes is not included: {abbreviate_list(volumes, NAMES_SHOWN_MAX)}.")
    _report_stored_data(saved, absent_images, stranded)
    if parts > 1:
        print(f"The backup has {parts} parts. Restore each on a different host, with --part 1 to --part {parts}.")


def _report_stored_data(saved: Collection[Archive], absent_images: list[str], stranded: Stranded) -> None:
    if saved:
        image_count = sum(archive.is_image for archive in saved)
        print(f"Images included: {image_count:,}. Uploads and artifacts included: {len(saved) - image_count:,}.")
    if absent_images:
        print(f"These imported images are not included: {abbreviate_list(absent_images, NAMES_SHOWN_MAX)}.")
    for labels, data in (
        (stranded.uploads, "their uploads"),
        (stranded.artifacts, "the artifacts that they have as input"),
        (stranded.unnamed_images, "an image that no longer has a name"),
    ):
        if labels:
            print(f"After a restore, these workloads lack {data}: {abbreviate_list(labels, NAMES_SHOWN_MAX)}.")
    if absent_images or any(stranded):
        print(
            "`fofoca cluster restore --data-from PATH` takes such data from another backup or an old host's data "
            "directory. After a restore, workloads wait for their image until `fofoca image import` adds it again."
        )
