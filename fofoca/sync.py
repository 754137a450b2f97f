"""Send a directory with a job, for `--sync`. All functions block.

A cache file for each directory lists the archives that were sent before. A later job reuses them, and adds an archive
of the changed files on top. Losing the cache costs only another transfer.
"""

from __future__ import annotations

import json
import os
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from fofoca import gitignore
from fofoca.archives import ArchiveError, pack_bytes, pack_entries, upload_name
from fofoca.command_words import named_paths
from fofoca.errors import ClientError
from fofoca.files import Progress, Warn, upload_archive
from fofoca.sync_cache import SentArchive, SyncCache
from fofoca.sync_manifest import DIRECTORY, MANIFEST, fingerprint, walk
from fofoca.transport.agents import Agents

BYTES_MAX = 1 << 30
FILES_MAX = 100_000
REUSED_ARCHIVES_MAX = 24
NEW_ARCHIVES = 8
"""New files are split into about this many archives, because deleting a file makes its archive useless."""
ARCHIVE_BYTES_MIN = 1 << 20
NAMED_MAX = 3

Listing = dict[str, os.stat_result]


class DirectoryTooLarge(ArchiveError):
    """A directory exceeds BYTES_MAX or FILES_MAX."""


def with_directory(
    agents: Agents,
    jobs: Sequence[Mapping[str, Any]],
    directory: str | os.PathLike[str],
    warn: Warn,
    progress: Progress | None = None,
    *,
    is_automatic: bool = False,
) -> list[dict[str, Any]]:
    """Upload a directory, and return the bodies of jobs that start in a copy of it and return their results.

    The `files.uploads` of the jobs must still be local paths, which the caller uploads afterwards. `is_automatic` means
    that the user did not request the copy. It then always includes the files that the commands name, and only those if
    the directory is a home directory or too large.

    Raises DirectoryTooLarge before any transfer, and ClientError if a file cannot be read or stored.
    """
    root = Path(directory).resolve()
    if agents.get_cluster_version().json()["active"] < 9:
        raise ClientError("--sync needs cluster version 9. Until the upgrade is complete, use --upload and --artifact.")
    commands = (job.get("argv") or job.get("script", {}).get("arguments", ()) for job in jobs)
    named = list(dict.fromkeys(path for command in commands for path in named_paths(command, root)))
    uploads = {path for job in jobs for path in job.get("files", {}).get("uploads", ())}
    try:
        manifest = {name: value for path in uploads for name, value in _upload_fingerprints(path, root)}
        listing = _select(root, [path for path in named if path not in manifest], manifest, warn, is_automatic)
        digests = _send(agents, root, listing, manifest, progress)
    except OSError as error:
        raise ArchiveError(f"Cannot upload {error.filename or root}: {error.strerror}.") from None
    bodies = []
    for job in jobs:
        files = dict(job.get("files", {}))
        files["uploads"] = [*files.get("uploads", ()), *digests]
        files["artifacts"] = [*files.get("artifacts", ()), MANIFEST]
        bodies.append({**job, "files": files})
    return bodies


def _upload_fingerprints(path: str, root: Path) -> Iterator[tuple[str, str]]:
    """Yield the name in the task and the fingerprint of each file of a separate upload, which is not a result."""
    source = (root / path).resolve(strict=True)
    top = upload_name(path, root)
    yield top, fingerprint(source)
    if source.is_dir():
        for name, _ in walk(source):
            yield f"{top}/{name}".removeprefix("/"), fingerprint(source / name)


def _select(root: Path, named: Sequence[str], uploaded: Mapping[str, str], warn: Warn, is_automatic: bool) -> Listing:
    """Return the files to send."""
    named_files = [path for path in named if (root / path).is_file()]
    if not is_automatic:
        listing = _list_directory(root, uploaded)
        for path in named_files:
            if path not in listing:
                warn(f"{path} is not sent, because it is ignored or below a link. To send it, add `--upload {path}`")
        return listing
    listing = {}
    reason = "it is a home or root directory" if root in (Path.home(), Path(root.anchor)) else ""
    if not reason:
        try:
            listing = _list_directory(root, uploaded)
        except DirectoryTooLarge:
            reason = "it is too large"
    if reason:
        warn(f"the job gets only the files that its command names, and no copy of {root}, because {reason}")
    for path in named_files:
        if (root / path).parent.resolve() == (root / path).parent:
            listing[path] = (root / path).lstat()
    _check_size(root, listing)
    return listing


def _list_directory(root: Path, uploaded: Mapping[str, str]) -> Listing:
    rules = {root: [*gitignore.inherited_rules(root), *gitignore.read_rules(root)]}

    def is_wanted(path: Path, is_directory: bool) -> bool:
        if gitignore.is_ignored(rules[path.parent], path, is_directory=is_directory):
            return False
        if is_directory:
            rules[path] = [*rules[path.parent], *gitignore.read_rules(path)]
        # A virtual environment works only at its own path.
        return not (is_directory and (path / "pyvenv.cfg").exists())

    listing = {}
    for name, status in walk(root, is_wanted):
        if name not in uploaded:
            listing[name] = status
        if len(listing) > FILES_MAX:
            break
    _check_size(root, listing)
    return listing


def _check_size(root: Path, listing: Listing) -> None:
    has_too_many = len(listing) > FILES_MAX
    weights = defaultdict[str, int](int)
    for name, status in listing.items():
        weights[name.partition("/")[0]] += 1 if has_too_many else status.st_size
    if not has_too_many and sum(weights.values()) <= BYTES_MAX:
        return
    limit = f"{FILES_MAX:,} files" if has_too_many else f"{BYTES_MAX >> 30} GiB"
    largest = ", ".join(sorted(weights, key=lambda name: -weights[name])[:NAMED_MAX])
    raise DirectoryTooLarge(
        f"Cannot send {root}: it exceeds the limit of {limit}. Its largest entries are {largest}. "
        "List what the job does not need in .gitignore, and send large data separately with --upload."
    )


def _send(
    agents: Agents, root: Path, listing: Listing, uploaded: Mapping[str, str], progress: Progress | None
) -> list[str]:
    """Upload the files that the cluster lacks and the manifest. Return the digests of all archives, in order."""
    current = {name: fingerprint(root / name) for name in listing}
    cache = SyncCache(root)
    archives = _reusable(agents, cache.archives, current)
    provided = {name: value for archive in archives for name, value in archive.files.items()}
    for names in _groups({name: listing[name] for name in sorted(current) if provided.get(name) != current[name]}):
        archive = pack_entries(root, names)
        for name in names:
            if current[name] != DIRECTORY and (root / name).lstat().st_ctime_ns != listing[name].st_ctime_ns:
                raise ArchiveError(f"{name} changed while it was being read. Try again, or list it in .gitignore.")
        upload_archive(agents, archive, progress, names[0])
        archives = [earlier for earlier in archives if earlier.digest != archive.digest]
        archives.append(SentArchive(archive.digest, archive.size_bytes, {name: current[name] for name in names}))
    cache.archives = archives
    # New results may replace ignored results of earlier jobs, unless the user has edited those.
    cache.results = {name: value for name, value in cache.results.items() if os.path.lexists(root / name)}
    cache.save()
    manifest = json.dumps({**cache.results, **current, **uploaded}, sort_keys=True).encode()
    return [*(archive.digest for archive in archives), upload_archive(agents, pack_bytes({MANIFEST: manifest}))]


def _reusable(agents: Agents, archives: Sequence[SentArchive], current: Mapping[str, str]) -> list[SentArchive]:
    """Return the earlier archives that are still useful. A later archive can replace a file, but not remove it."""
    candidates = [
        archive
        for archive in archives
        if all(current.get(name, "")[:1] == value[:1] for name, value in archive.files.items())
        and any(current[name] == value for name, value in archive.files.items())
    ]
    if not candidates:
        return []
    largest = sorted(candidates, key=lambda archive: -archive.size_bytes)[:REUSED_ARCHIVES_MAX]
    digests = [archive.digest for archive in largest]
    missing = agents.find_missing_files({"digests": digests}).json()["digests"]
    return [archive for archive in candidates if archive.digest in digests and archive.digest not in missing]


def _groups(listing: Listing) -> Iterator[list[str]]:
    """Split files into the contents of at most 2 * NEW_ARCHIVES + 1 archives. A large file gets its own."""
    bytes_max = max(ARCHIVE_BYTES_MIN, sum(status.st_size for status in listing.values()) // NEW_ARCHIVES)
    names: list[str] = []
    size_bytes = 0
    for name, status in listing.items():
        if names and size_bytes + status.st_size > bytes_max:
            yield names
            names = []
            size_bytes = 0
        names.append(name)
        size_bytes += status.st_size
    if names:
        yield names
