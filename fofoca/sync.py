"""Send a directory with a job, for `--sync`. All functions block.

A cache file for each directory lists the archives that were sent before. A later job reuses them, and adds an archive
of the changed files on top. Losing the cache costs only another transfer.
"""

from __future__ import annotations

import json
import os
import shlex
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from fofoca import gitignore
from fofoca.archives import ArchiveError, pack_bytes, pack_entries, read_files, upload_name
from fofoca.command_words import named_paths
from fofoca.errors import ClientError
from fofoca.files import Progress, Warn, fetch, upload, upload_archive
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


class Copy(NamedTuple):
    """The description of a copy. The manifest has it under its own name, so that a rerun can make the copy again."""

    directory: str
    named: list[str]
    """The paths that the commands name."""
    is_automatic: bool
    uploads: dict[str, str]
    """The digest of each separate upload, by its local path."""
    archives: list[str]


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

    The `files.uploads` of the jobs must still be local paths, and are uploaded too. `is_automatic` means
    that the user did not request the copy. It then always includes the files that the commands name, and only those if
    the directory is a home directory or too large.

    Raises DirectoryTooLarge before any transfer, and ClientError if a file cannot be read or stored.
    """
    root = Path(directory).resolve()
    if agents.get_cluster_version().json()["active"] < 9:
        raise ClientError("--sync needs cluster version 9. Until the upgrade is complete, use --upload and --artifact.")
    commands = (job.get("argv") or job.get("script", {}).get("arguments", ()) for job in jobs)
    named = list(dict.fromkeys(path for command in commands for path in named_paths(command, root, outside=True)))
    uploads = {path: "" for job in jobs for path in job.get("files", {}).get("uploads", ())}
    copy, manifest = _make_copy(agents, Copy(str(root), named, is_automatic, uploads, []), warn, progress)
    bodies = []
    for job in jobs:
        files = dict(job.get("files", {}))
        files["uploads"] = [*(copy.uploads[path] for path in files.get("uploads", ())), *copy.archives, manifest]
        files["artifacts"] = [*files.get("artifacts", ()), MANIFEST]
        bodies.append({**job, "files": files})
    return bodies


def copy_again(agents: Agents, manifest: str, warn: Warn, progress: Progress | None = None) -> dict[str, list[str]]:
    """Upload the current directory as for the job that has the manifest with this digest.

    Returns the replacements for each of that job's uploads, or none if the job has a copy of another directory.
    """
    try:
        entries = json.loads(read_files(fetch(agents, manifest), manifest)[MANIFEST])
        old = Copy(*json.loads(entries[MANIFEST]))
    except (KeyError, TypeError, ValueError):  # Another client has made the manifest. The node warns about the copy.
        return {}
    if old.directory != str(Path.cwd()):
        warn(f"the job was submitted in {old.directory}. Fetch its new results there with `fofoca job download`")
        return {}
    new, new_manifest = _make_copy(agents, old, warn, progress)
    replacements = {digest: list[str]() for digest in old.archives}
    replacements |= {digest: [new.uploads[path]] for path, digest in old.uploads.items()}
    return replacements | {manifest: [*new.archives, new_manifest]}


def _make_copy(agents: Agents, copy: Copy, warn: Warn, progress: Progress | None) -> tuple[Copy, str]:
    """Upload the files of a copy. Return its description with the current digests, and the digest of its manifest."""
    root = Path(copy.directory)
    try:
        uploaded = {name: value for path in copy.uploads for name, value in _upload_fingerprints(path, root)}
        listing = _select(root, copy.named, uploaded, warn, copy.is_automatic)
        archives, fingerprints = _send(agents, root, listing, progress)
    except OSError as error:
        raise ArchiveError(f"Cannot upload {error.filename or root}: {error.strerror}.") from None
    digests = dict(zip(copy.uploads, upload(agents, copy.uploads, progress, root), strict=True))
    copy = copy._replace(uploads=digests, archives=archives)
    manifest = json.dumps({**fingerprints, **uploaded, MANIFEST: json.dumps(copy)}, sort_keys=True).encode()
    return copy, upload_archive(agents, pack_bytes({MANIFEST: manifest}))


def _upload_fingerprints(path: str, root: Path) -> Iterator[tuple[str, str]]:
    """Yield the name in the task and the fingerprint of each file of a separate upload, which is not a result."""
    source = (root / path).resolve(strict=True)
    top = upload_name(path, root)
    yield top, fingerprint(source)
    if source.is_dir():
        for name, _ in walk(source):
            yield f"{top}/{name}".removeprefix("/"), fingerprint(source / name)


def _select(root: Path, named: Sequence[str], uploaded: Mapping[str, str], warn: Warn, is_automatic: bool) -> Listing:
    """Return the files to send, and warn about the named paths that the task will not find."""
    named = [path for path in named if path not in uploaded]
    listing = _list_automatic(root, named, uploaded, warn) if is_automatic else _list_directory(root, uploaded)
    # An upload below a link needs a real directory in the link's place.
    for parent in {str(parent) for name in uploaded for parent in Path(name).parents}:
        if (root / parent).is_symlink():
            listing.pop(parent, None)
    for path in named:
        target = os.path.relpath(os.path.realpath(root / path), root)
        advice = f"To send it, add `--upload {shlex.quote(path)}`"
        if path.startswith("../"):
            name = shlex.quote(upload_name(path, root))
            warn(f"{path} is outside the directory that the job gets. {advice}, and write {name} in the command")
        elif target.startswith("../"):
            warn(f"{path} is not sent, because a link leads outside the directory. {advice}")
        elif (root / path).is_file() and not (target in listing or target in uploaded):
            warn(f"{path} is not sent, because it is ignored. {advice}")
    return listing


def _list_automatic(root: Path, named: Sequence[str], uploaded: Mapping[str, str], warn: Warn) -> Listing:
    listing = {}
    reason = "it is a home or root directory" if root in (Path.home(), Path(root.anchor)) else ""
    if not reason:
        try:
            listing = _list_directory(root, uploaded)
        except DirectoryTooLarge:
            reason = "it is too large"
    if reason:
        warn(f"the job gets only the files that its command names, and no copy of {root}, because {reason}")
    for path in named:
        if (root / path).is_file() and (root / path).parent.resolve() == (root / path).parent:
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


def _send(agents: Agents, root: Path, listing: Listing, progress: Progress | None) -> tuple[list[str], dict[str, str]]:
    """Upload the files that the cluster lacks. Return the digests of all archives in order, and the fingerprints."""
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
    return [archive.digest for archive in archives], cache.results | current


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
