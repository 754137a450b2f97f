"""`fofoca cluster backup` and `restore`: save a whole cluster in one file, and recreate it on new hosts."""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from fofoca.local_system import require_linux
from fofoca.routes import API
from node.cli import output
from node.cli.commands import host_start
from node.cli.commands.image_backup import save_images
from node.cli.progress import with_progress
from node.command_support import connect
from node.command_support.exit_codes import CommandError
from scheduler.core.clock import format_time
from scheduler.model.formatting import abbreviate_list

if TYPE_CHECKING:
    from node.config.agent import AgentConfig
    from node.features.backup.archive import Archive, BackupSummary, ClusterBackup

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
@click.option("--partial", is_flag=True, help="Omit job records and files that cannot be read, instead of failing.")
@click.option(
    "--images", metavar="DIRECTORY", type=click.Path(file_okay=False, path_type=Path),
    help="Also copy the imported and built images to this directory, unencrypted. Only new ones are transferred.",
)  # fmt: skip
@click.option(
    "--files", metavar="DIRECTORY", type=click.Path(file_okay=False, path_type=Path),
    help="Also copy the uploads and artifacts that workloads need to this directory, unencrypted.",
)  # fmt: skip
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def backup(
    file: Path, passphrase_file: Path | None, partial: bool, images: Path | None, files: Path | None, as_json: bool
) -> None:
    """Write the cluster's job records and archive, settings, services, schedules, sites, keys, token revocations and
    suspensions to FILE. The cluster keeps running.

    The file is encrypted with a passphrase, and cannot be restored without it. It does not contain images, volumes,
    uploads, artifacts or task logs. This command works with and without high availability, and requires the admin
    role. With high availability, a majority of the etcd members must be reachable, even with --partial.
    """
    require_linux("`fofoca cluster backup`", or_macos=True)
    from node.cli.commands.file_backup import save_files
    from node.features.backup import archive
    from node.features.backup.missing import needed_archives
    from node.features.backup.summary import summarize

    if not os.path.isdir(file.parent):
        raise CommandError(f"Cannot write {file}: the directory {file.parent} does not exist. Create it first.")
    _require_replaceable(file)
    passphrase = _read_passphrase(passphrase_file, confirm=True)
    if len(passphrase) < PASSPHRASE_LENGTH_MIN:
        raise CommandError(f"The passphrase is too short. Use at least {PASSPHRASE_LENGTH_MIN} characters.")
    recipient = archive.new_recipient(passphrase)
    request = API.post_cluster_backup(
        {"public_key": recipient.public_key.hex(), "salt": recipient.salt.hex(), "partial": partial}
    )
    chunks = connect.agents().post_stream(request, TIMEOUT_S)
    contents = _save(file, with_progress(chunks, "Downloading the backup: "), passphrase)
    summary = summarize(contents)
    saved: set[Archive] = set()
    if files is not None:
        with _explain_failure("Cannot save the uploads and artifacts."):
            saved = save_files(files, needed_archives(summary.needs))
    if images is not None:
        with _explain_failure("Cannot save the images."):
            save_images(images, contents.images)
    images_note = f" and the images in {images}" if images else ""
    headline = f"Wrote {file} ({output.size(file.stat().st_size)}){images_note}."
    _report(file, contents, summary, headline, as_json, saved, has_images=images is not None)
    if files is not None and not partial and needed_archives(summary.needs) - saved:
        raise CommandError(f"{files} lacks files that workloads need. To accept such a backup, add --partial.")


@click.command("restore", short_help="Restore a cluster from a backup, starting with this host.")
@_file_argument
@_passphrase_option
@click.option("--check", is_flag=True, help="Only verify the backup and print its contents.")
@click.option("--keep-config", is_flag=True, help="Use the existing configuration file, and do not start the agent.")
@click.option("--part", default=1, show_default=True, type=click.IntRange(1), help="Part of a large backup to restore.")
@click.option(
    "--files", metavar="DIRECTORY", type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Also restore the uploads and artifacts that `fofoca cluster backup --files` has saved there.",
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
    files: Path | None,
) -> None:
    """Restore a cluster from FILE, with this host as its first node. Power off the old hosts first.

    Run this command on a new host instead of `fofoca cluster create`. This host takes over the jobs of all old nodes,
    and the other hosts then join it. The new hosts can have any names and addresses. Job ids are never reused.

    Jobs submitted after the backup are lost, and tasks that finished after the backup run again.
    """
    require_linux("`fofoca cluster restore`", or_macos=True)
    from node.config import agent
    from node.features.backup.restore import require_readable, require_restorable
    from node.features.backup.summary import summarize
    from node.peers.joining import host_setup

    writes_config = not keep_config and part == 1 and not check
    if not writes_config and (name or address or network):
        raise click.UsageError("Cannot use --name, --address or --network with --check, --keep-config or --part.")
    with _explain_failure(f"Cannot restore {file}."):
        contents, segments = _read_backup(file, passphrase_file)
        # The agent that wrote a summary has validated the rows, which can be newer than this command.
        if contents.summary is None:
            require_readable(contents)
        summary = summarize(contents)
        saved = _find_saved(files, summary)
        if check:
            require_restorable(contents, part, summary.parts)
            _report(file, contents, summary, f"{file} is intact.", as_json, saved)
            return
        require_linux("`fofoca cluster restore` without --check")
        config = agent.load(path) if keep_config else host_setup.existing_config(path)
        if writes_config:
            host_start.check_host(config, force)
            address = address or host_setup.default_address()
        _restore_data(contents, segments, config, path=path, part=part, files=files, saved=saved)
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


def _save(file: Path, chunks: Iterable[bytes], passphrase: str) -> ClusterBackup:
    """Write a backup and return its contents. It replaces an older one only after it has been verified."""
    from node.features.backup import archive

    verified: list[ClusterBackup] = []

    def verify(path: Path) -> None:
        with _explain_failure("Cannot verify the downloaded backup."), path.open("rb") as opened:
            verified.append(archive.decrypt(opened, passphrase))

    with output.atomic_writer(file, 0o600, verify) as write:
        for chunk in chunks:
            write(chunk)
    return verified[0]


def _require_replaceable(file: Path) -> None:
    """Raise CommandError if the backup would replace other data, such as its own passphrase file."""
    from node.features.backup.archive import MAGIC, STREAM_MAGIC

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


def _find_saved(files: Path | None, summary: BackupSummary) -> set[Archive]:
    from node.cli.commands.file_backup import find_saved
    from node.features.backup.missing import needed_archives

    if files is None:
        return set()
    return find_saved(files, needed_archives(summary.needs))


def _restore_data(
    contents: ClusterBackup,
    segments: Iterable[bytes],
    config: AgentConfig,
    path: Path,
    part: int,
    files: Path | None,
    saved: set[Archive],
) -> None:
    from node.agent import removal
    from node.agent.data_directory import DataDirectory
    from node.agent.earlier_formats import backed_up_files
    from node.cli.commands.file_backup import restore_files
    from node.features.backup import restore as restoring
    from node.features.backup.archive import BackupError
    from node.history import segment_file
    from node.ledger.factory import in_use
    from node.peers.joining import host_setup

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
    if files is not None:  # Jobs resume as soon as the agent starts, and fail without their uploads.
        restore_files(files, saved, directory.files)
    if part == 1:
        for segment in segments:
            segment_file.store(directory.history, segment)
    restoring.write(contents, rows, directory.ledger, backed_up_files(directory), directory.homes, directory.objects)


def _start_cluster(contents: ClusterBackup, config: AgentConfig, path: Path, as_json: bool) -> None:
    from node.base.client.high_availability import set_high_availability

    is_running = host_start.start(path, config, as_json, joins=False)
    if is_running:
        host_start.make_image(as_json)
    if contents.ha_disabled and is_running:
        set_high_availability(connect.agents(), protected=False)
    elif contents.ha_disabled:
        click.echo("To keep high availability off, run `fofoca cluster enable-ha --off`.", err=as_json)
    click.echo("Then run `fofoca cluster invite` to add the other hosts.", err=as_json)


@contextmanager
def _explain_failure(summary: str) -> Iterator[None]:
    from node.features.backup.archive import BackupError

    try:
        yield
    except BackupError as error:
        raise CommandError(f"{summary} {error}") from None
    except OSError as error:
        raise CommandError(f"{summary} {error.filename}: {error.strerror}.") from None


def _read_backup(file: Path, passphrase_file: Path | None) -> tuple[ClusterBackup, Iterable[bytes]]:
    """Verify a backup. Return its contents, and the segments of its job archive, which are read on demand."""
    from node.features.backup import archive

    with file.open("rb") as opened:
        archive.require_backup(opened.peek(len(archive.MAGIC)))
        passphrase = _read_passphrase(passphrase_file, confirm=False)
        contents = archive.decrypt(opened, passphrase)
        if contents.archived_jobs and not opened.seekable():
            raise archive.BackupError("A backup with archived jobs is read twice. Save it in a regular file first.")
    return contents, archive.read_segments(file, passphrase) if contents.archived_jobs else ()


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
    *,
    has_images: bool = False,
) -> None:
    from node.features.backup.missing import find_stranded

    counts = summary.counts
    parts = summary.parts
    volumes = summary.volumes
    stranded = find_stranded(summary.needs, saved)
    if as_json:
        result: dict[str, Any] = {"file": str(file), "cluster": contents.cluster, "unix_s": contents.unix_s}
        result |= {"nodes": list(contents.ledgers), "missing": contents.missing, "images": contents.images}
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
    if contents.images and not has_images:
        print(f"These imported images are not included: {abbreviate_list(contents.images, NAMES_SHOWN_MAX)}.")
    for labels, data in (
        (stranded.uploads, "their uploads"),
        (stranded.artifacts, "the artifacts that they have as input"),
        ([] if has_images else stranded.unnamed_images, "an image that no longer has a name"),
    ):
        if labels:
            print(f"After a restore, these workloads lack {data}: {abbreviate_list(labels, NAMES_SHOWN_MAX)}.")
    if (stranded.uploads or stranded.artifacts) and not saved:
        print("To include uploads and artifacts, use the same --files DIRECTORY for the backup and the restore.")
    if parts > 1:
        print(f"The backup has {parts} parts. Restore each on a different host, with --part 1 to --part {parts}.")
