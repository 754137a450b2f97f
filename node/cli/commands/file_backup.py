"""Copy the uploads and artifacts that the workloads of a cluster backup need to a directory, and back to a new host.

The directory has the layout of a node's file store, and only ever gains files.
"""

from __future__ import annotations

import hashlib
import os
import shutil
from collections.abc import Iterable
from pathlib import Path

import click

from fofoca.routes import API
from node.base.errors import ApiProblem
from node.cli import output
from node.cli.progress import with_progress
from node.command_support import connect
from node.features.backup.archive import Archive
from node.files.store import archive_path
from node.host.durable_file import sync_directory

TIMEOUT_S = 3600.0


def _is_intact(path: Path) -> bool:
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest() == path.name


def find_saved(directory: Path, archives: Iterable[Archive]) -> set[Archive]:
    """Return the archives of which `directory` has an intact copy."""
    return {archive for archive in archives if _is_intact(archive_path(directory, *archive))}


def save_files(directory: Path, archives: set[Archive]) -> set[Archive]:
    """Download the archives that `directory` lacks, and return those that it then has. Raises OSError."""
    agents = connect.agents()
    directory.mkdir(mode=0o700, exist_ok=True)
    saved = find_saved(directory, archives)
    for archive in sorted(archives - saved):
        path = archive_path(directory, *archive)
        path.parent.mkdir(mode=0o700, exist_ok=True)
        try:
            chunks = agents.get_stream(API.get_file(archive.digest, owner=archive.owner), TIMEOUT_S)
            output.write_atomically(path, with_progress(chunks), 0o600)
        except ApiProblem as error:
            if error.status != 404:
                raise
            click.echo(f"fofoca: Cannot save files of {archive.owner}. {error}", err=True)
    return saved | find_saved(directory, archives - saved)


def restore_files(directory: Path, archives: Iterable[Archive], store: Path) -> None:
    """Copy archives durably into the file store of a stopped agent. Raises OSError."""
    store.mkdir(mode=0o700, exist_ok=True)
    for archive in archives:
        target = archive_path(store, *archive)
        target.parent.mkdir(exist_ok=True)
        shutil.copyfile(archive_path(directory, *archive), target)
        with target.open("rb") as file:
            os.fsync(file.fileno())
        sync_directory(target.parent)
    sync_directory(store)
