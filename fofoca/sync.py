"""Send a directory with a job, and merge the job's results into it. All functions block.

A cache file for each directory lists the archives that were sent before. A later job reuses them, and adds an archive
of the changed files on top. Losing the cache costs only another transfer.
"""

from __future__ import annotations

import hashlib
import json
import os
import stat
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from fofoca import gitignore
from fofoca.archives import ArchiveError, pack_bytes, pack_entries, upload_name
from fofoca.command_words import named_paths
from fofoca.errors import ClientError
from fofoca.files import Progress, Warn, upload_archive
from fofoca.sync_manifest import DIRECTORY, MANIFEST, fingerprint, read_manifest, walk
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


class _Sent(NamedTuple):
    """An uploaded archive, with the fingerprints of its files."""

    digest: str
    size_bytes: int
    files: dict[str, str]


class _Cache:
    """The archives that were sent from a directory, and the fingerprints of the results that arrived in it."""

    def __init__(self, directory: Path) -> None:
        root = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
        self._path = Path(root, "fofoca", "sync", hashlib.sha256(os.fsencode(directory)).hexdigest()[:32])
        try:
            stored = json.loads(self._path.read_bytes())
            self.archives = [_Sent(*archive) for archive in stored["archives"]]
            self.results: dict[str, str] = dict(stored["results"])
        except (OSError, ValueError, TypeError, KeyError):
            self.archives = []
            self.results = {}

    def save(self) -> None:
        with suppress(OSError):  # The cache is only an optimization.
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with tempfile.NamedTemporaryFile("w", dir=self._path.parent, delete=False) as file:
                json.dump({"archives": self.archives, "results": self.results}, file)
            os.replace(file.name, self._path)


# --- Sending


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
    cache = _Cache(root)
    archives = _reusable(agents, cache.archives, current)
    provided = {name: value for archive in archives for name, value in archive.files.items()}
    for names in _groups({name: listing[name] for name in sorted(current) if provided.get(name) != current[name]}):
        archive = pack_entries(root, names)
        for name in names:
            if current[name] != DIRECTORY and (root / name).lstat().st_ctime_ns != listing[name].st_ctime_ns:
                raise ArchiveError(f"{name} changed while it was being read. Try again, or list it in .gitignore.")
        upload_archive(agents, archive, progress, names[0])
        archives = [earlier for earlier in archives if earlier.digest != archive.digest]
        archives.append(_Sent(archive.digest, archive.size_bytes, {name: current[name] for name in names}))
    cache.archives = archives
    # New results may replace ignored results of earlier jobs, unless the user has edited those.
    cache.results = {name: value for name, value in cache.results.items() if os.path.lexists(root / name)}
    cache.save()
    manifest = json.dumps({**cache.results, **current, **uploaded}, sort_keys=True).encode()
    return [*(archive.digest for archive in archives), upload_archive(agents, pack_bytes({MANIFEST: manifest}))]


def _reusable(agents: Agents, archives: Sequence[_Sent], current: Mapping[str, str]) -> list[_Sent]:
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


# --- Receiving


def merge_results(staged: Mapping[str, Path], directory: Path, job_id: int, warn: Warn) -> list[Path]:
    """Move the extracted results of tasks into a directory, and return their paths. Raises OSError.

    `staged` has each task's files by its label, which is "" for the only task of a job. A result that would replace
    a changed local file, or that differs between tasks, is moved to fofoca-ID/LABEL instead.
    """
    versions = defaultdict[str, dict[str, str]](dict)
    originals = {}
    for label, source in staged.items():
        manifest = read_manifest(source)
        for name, _ in walk(source):
            if (value := fingerprint(source / name)) != DIRECTORY:
                versions[name][label] = value
                originals[name] = manifest.get(name, "")
    cache = _Cache(directory.resolve())
    aside = directory / f"fofoca-{job_id}"
    paths = []
    conflicts = defaultdict[str, list[str]](list)
    for name, by_task in sorted(versions.items()):
        label, value = next(iter(by_task.items()))
        if len(set(by_task.values())) > 1:
            conflicts["differ between tasks"].append(name)
        elif _move(staged[label], directory, name, replaceable=(value, originals[name])):
            cache.results[name] = value
            paths.append(directory / name)
            continue
        else:
            conflicts["would replace files that have changed here"].append(name)
        for label, value in by_task.items():
            target = f"{aside.name}/{label}/{name}" if label else f"{aside.name}/{name}"
            if not _move(staged[label], directory, name, replaceable=(value,), target=target):
                raise ArchiveError(f"Cannot write {directory / target} without losing data. Use another directory.")
            paths.append(directory / target)
    cache.save()
    for reason, names in conflicts.items():
        others = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
        warn(f"these results are in {aside}, because they {reason}: {', '.join(names[:NAMED_MAX])}{others}")
    if conflicts and not os.path.lexists(aside / ".gitignore"):
        (aside / ".gitignore").write_text("*\n")  # Later jobs do not need these files.
    return paths


def _move(source: Path, directory: Path, name: str, replaceable: Sequence[str], target: str = "") -> bool:
    """Move a file, unless its target has a fingerprint that is not `replaceable` or is below a link or a file."""
    relative = Path(target or name)
    for parent in reversed(relative.parents[:-1]):
        if os.path.lexists(directory / parent) and not stat.S_ISDIR((directory / parent).lstat().st_mode):
            return False
        (directory / parent).mkdir(exist_ok=True)
    path = directory / relative
    existing = fingerprint(path)
    if existing == DIRECTORY or (existing and existing not in replaceable):
        return False
    if existing != replaceable[0]:
        if existing.startswith("f:") and not (source / name).is_symlink():
            executable = (source / name).stat().st_mode & 0o111
            (source / name).chmod(path.stat().st_mode & 0o666 | executable)  # A private file stays private.
        os.replace(source / name, path)
    return True
