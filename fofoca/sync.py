"""Send a directory with a job, for `--sync`. All functions block.

A cache file for each directory lists the archives that were sent before. A later job reuses them, and adds an archive
of the changed files on top.
"""

import json
import os
import shlex
import stat
import time
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

from fofoca.archives import ArchiveError, Entry, pack_bytes, pack_entries, pack_path, read_files, upload_name
from fofoca.command_words import named_paths
from fofoca.errors import ApiProblem, ClientError, NotFound
from fofoca.files import NoArtifacts, Progress, Warn, download, fetch, upload_archive
from fofoca.local_system import file_status, with_mode
from fofoca.result_names import EXECUTABLE, LINK, translate
from fofoca.risks import (
    DIFFERENT_RESULTS,
    MISSING_RESULTS,
    OMITTED_FILES,
    OUTSIDE_PATHS,
    Danger,
    is_accepted,
    require_consent,
)
from fofoca.sync_cache import SentArchive, SyncCache, run_in, run_key, version_of
from fofoca.sync_differences import command_of, missing_results, unreachable_paths, unsaved_results, unused_environment
from fofoca.sync_manifest import (
    DIRECTORY,
    INHERITED,
    MANIFEST,
    OMITTED,
    REPORT,
    abbreviate,
    all_parents,
    checksum,
    content_of,
    fingerprint,
    walk,
)
from fofoca.sync_selection import RULES_FILE, DirectoryTooLarge, Selection, add_rules
from fofoca.transport.agents import Agents
from fofoca.warning_kinds import as_advice
from fofoca.wholes import get_whole

ATTEMPTS_MAX = 4
REUSED_ARCHIVES_MAX = 24
NEW_ARCHIVES = 8
"""New files are split into about this many archives, because deleting a file makes its archive useless."""
ARCHIVE_BYTES_MIN = 1 << 20
LINES_MAX = 100
DEPENDENCIES_MAX = 1000
"""The number of a job's dependencies whose directories are looked up."""

Listing = dict[str, Entry]


class _FileChanged(ArchiveError):
    """A file no longer has the content that its fingerprint describes."""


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
    rerun: int | None = None,
) -> list[dict[str, Any]]:
    """Upload a directory, and return the bodies of jobs that start in a copy of it and return their results.

    The `files.uploads` of the jobs must still be local paths, and are uploaded too. `is_automatic` means
    that the user did not request the copy. It then always includes the files that the commands name, and only those if
    the directory is a home directory or too large. The copy for an edited `rerun` of a job lacks that job's results.

    Raises DirectoryTooLarge or Conflict before any upload, and ClientError if a file cannot be read or stored.
    """
    root = Path(directory).resolve()
    named = list(dict.fromkeys(path for job in jobs for path in named_paths(command_of(job), root, outside=True)))
    uploads = {path: "" for job in jobs for path in job.get("files", {}).get("uploads", ())}
    require_consent(agents, list(unreachable_paths(jobs, root)))
    inherited = [inherited_inputs(agents, job, root, can_inherit=True) for job in jobs]
    _receive_results(agents, root, warn, progress, [entry["job"] for inputs in inherited for entry in inputs])
    stale = earlier_results(agents, root, rerun).created if rerun else set()
    with SyncCache.locked(root) as known:
        copy, manifest = _make_copy(agents, Copy(str(root), named, is_automatic, uploads, []), known, progress, stale)
        known.withheld |= stale
        # An executor's body has no command yet, and its results arrive by themselves.
        for _ in (job for job in jobs if "argv" in job or "script" in job):
            known.expect(manifest)
    bodies = []
    for job, inputs in zip(jobs, inherited, strict=True):
        files = dict(job.get("files", {}))
        files["uploads"] = [*(copy.uploads[path] for path in files.get("uploads", ())), *copy.archives, manifest]
        files["artifacts"] = [*files.get("artifacts", ()), MANIFEST]
        if inputs:
            files["inputs"] = [*files.get("inputs", ()), *inputs]
        bodies.append({**job, "files": files})
    for text in (*unused_environment(jobs, root), *unsaved_results(jobs)):
        warn(as_advice(text))
    return bodies


class EarlierResults(NamedTuple):
    """The unedited results of a job's runs in a directory."""

    created: set[str]
    modified: set[str]
    """The files that existed before the first run."""


def earlier_results(agents: Agents, root: Path, job_id: int) -> EarlierResults:
    """Return the results that a directory has from all runs of a job, or of its workflow."""
    runs = {run_key(run["id"], run["sync_manifest"]) for run in get_whole(agents, job_id).get("runs", ())}
    known = SyncCache(root)
    results = EarlierResults(set(), set())
    for name, producers in known.producers.items():
        is_own = run_in(producers[-1]) in runs and os.path.lexists(root / name)
        if is_own and (_is_unedited(root, name, known) if name in known.results else (root / name).is_dir()):
            (results.created if runs.issuperset(map(run_in, producers)) else results.modified).add(name)
    return results


def _receive_results(
    agents: Agents, root: Path, warn: Warn, progress: Progress | None, inherited: Sequence[int] = ()
) -> None:
    """Download the results of this directory's finished jobs, because a local run of the next job would see them."""
    if is_accepted(agents, MISSING_RESULTS):
        return
    for job_id, manifest in missing_results(agents, SyncCache(root), inherited).items():
        warn(as_advice(f"the results of job {job_id} are downloaded first, because the new job may read them"))
        try:
            download(agents, job_id, root, progress, warn)
        except (NotFound, NoArtifacts) as error:
            with SyncCache.locked(root) as known:
                known.settle(job_id, manifest)
            text = f"The copy would lack the results of job {job_id}. {error} The next submission does without them."
            require_consent(agents, [Danger(MISSING_RESULTS, text)])


def inherited_inputs(agents: Agents, body: Mapping[str, Any], root: Path, *, can_inherit: bool) -> list[dict[str, Any]]:
    """Return the inputs that give a job's copy the results of its dependencies. Raises Conflict if it cannot get some.

    `can_inherit` is false for a job that runs in the directory itself.
    """
    queueing = body.get("queueing", {})
    dependencies = queueing.get("after", ())
    read_copy = cache(partial(_read_copy, agents))
    inputs = []
    missed = [str(dependency["job"]) for dependency in dependencies[DEPENDENCIES_MAX:] if can_inherit]
    for dependency in dependencies[:DEPENDENCIES_MAX]:
        try:
            other = agents.get_job(dependency["job"], count=1).json()
        except ApiProblem:  # The submission reports an unknown job.
            continue
        copy = read_copy(other["asked"]["sync_manifest"]) if "sync_manifest" in other["asked"] else None
        is_active = other["state"] in ("pending", "running")
        directory = copy.directory if copy else can_inherit and is_active and other["asked"].get("directory")
        if not directory or not (root.is_relative_to(directory) or Path(directory).is_relative_to(root)):
            continue
        waits = dependency["kind"] == "afterok" and dependency.get("task") is None and not queueing.get("after_any")
        if can_inherit and waits and copy and directory == str(root):
            inputs.append({"job": dependency["job"], "directory": INHERITED})
        elif is_active or SyncCache(Path(directory)).awaits(other["id"], other["asked"]["sync_manifest"]):
            missed.append(str(dependency["job"]))
    if missed:
        text = (
            f"The job would not get the results of job {abbreviate(missed)}, which are not in this directory yet. "
            "Download them first, or submit both jobs here with --sync, and use afterok."
        )
        require_consent(agents, [Danger(MISSING_RESULTS, text)])
    return inputs


def _read_copy(agents: Agents, manifest: str) -> Copy | None:
    """Return the description in a manifest, or None if it has expired or another kind of client has made it."""
    try:
        entries = json.loads(read_files(fetch(agents, manifest), manifest)[MANIFEST])
        return Copy(*json.loads(entries[MANIFEST]))
    except KeyError, TypeError, ValueError, ApiProblem:
        return None


def copy_again(agents: Agents, manifest: str, warn: Warn, progress: Progress | None = None) -> dict[str, list[str]]:
    """Upload the current directory as for the job that has the manifest with this digest.

    Returns the replacements for each of that job's uploads, or none if the job has a copy of another directory.
    """
    old = _read_copy(agents, manifest)
    if old is None:  # The node warns about the old copy.
        return {}
    if old.directory != str(Path.cwd()):
        warn(
            as_advice(
                f"the job was submitted in {old.directory}. Fetch its new results there with `fofoca job download`"
            )
        )
        return {}
    _receive_results(agents, Path.cwd(), warn, progress)
    with SyncCache.locked(Path.cwd()) as known:
        new, new_manifest = _make_copy(agents, old, known, progress)
        known.expect(new_manifest)
        known.withheld.clear()
    replacements = {digest: list[str]() for digest in old.archives}
    replacements |= {digest: [new.uploads[path]] for path, digest in old.uploads.items()}
    return replacements | {manifest: [*new.archives, new_manifest]}


class Snapshot:
    """Detects a change to the files of a copy much faster than an upload would."""

    def __init__(self, root: Path, uploads: Iterable[str]) -> None:
        self._paths = [root, *root.glob(".*ignore")]
        self._version = ""
        with suppress(OSError, DirectoryTooLarge):  # The upload reports these errors.
            began_ns = time.time_ns()
            selection = Selection(root, SyncCache(root).results)
            selection.add_directory(())
            self._paths += [entry.path for entry in selection.entries.values()]
            self._paths += [path for upload in uploads for path in _tree((root / upload).resolve())]
            self._version = version_of([path.lstat() for path in self._paths], began_ns)

    def is_current(self) -> bool:
        try:
            return "" != self._version == version_of([path.lstat() for path in self._paths])
        except OSError:
            return False


def _tree(source: Path) -> list[Path]:
    return [source, *(Path(top, name) for top, directories, files in os.walk(source) for name in directories + files)]


def _make_copy(
    agents: Agents, copy: Copy, known: SyncCache, progress: Progress | None, stale: Container[str] = ()
) -> tuple[Copy, str]:
    """Upload the files of a copy. Return its description with the current digests, and the digest of its manifest."""
    root = Path(copy.directory)
    known.results = {name: value for name, value in known.results.items() if os.path.lexists(root / name)}
    known.producers = {name: value for name, value in known.producers.items() if os.path.lexists(root / name)}
    for attempts_left in reversed(range(ATTEMPTS_MAX)):  # A local program can change or delete a file meanwhile.
        try:
            uploaded = {name: entry for path in copy.uploads for name, entry in _upload_entries(path, root)}
            listing = _select(agents, root, copy, uploaded, known)
            kept = {name for name in listing if name not in stale}
            kept |= all_parents(kept)
            listing = {name: entry for name, entry in listing.items() if name in kept}
            job_names = _job_names(listing, known)
            listing = {translate(name, job_names): _original(name, entry, known) for name, entry in listing.items()}
            fingerprints = {name: _fingerprint(known, name, entry) for name, entry in (uploaded | listing).items()}
            archives = _send(agents, listing, fingerprints, known, progress)
            digests = {path: _upload(agents, path, root, known, progress) for path in copy.uploads}
            break
        except _FileChanged:
            if not attempts_left:
                raise
        except OSError as error:
            if not (attempts_left and isinstance(error, FileNotFoundError)):
                raise ArchiveError(f"Cannot upload {error.filename or root}: {error.strerror}.") from None
    copy = copy._replace(uploads=digests, archives=archives)
    fingerprints[REPORT] = ""
    omitted = {translate(name, job_names): OMITTED + value for name, value in known.results.items()}
    implied = dict.fromkeys(all_parents(uploaded), DIRECTORY)
    manifest = json.dumps({**omitted, **implied, **fingerprints, MANIFEST: json.dumps(copy)}, sort_keys=True).encode()
    return copy, upload_archive(agents, pack_bytes({MANIFEST: manifest}))


def _job_names(listing: Listing, known: SyncCache) -> dict[str, str]:
    """Return the names that renamed results had in their job, unless other files now have them."""
    return {name: original.path for name, original in known.originals.items() if original.path not in listing}


def _original(name: str, entry: Entry, known: SyncCache) -> Entry:
    """Restore a link or an executable file that Windows has stored as a plain file."""
    kind = known.originals[name].kind if name in known.originals and stat.S_ISREG(entry.status.st_mode) else ""
    if kind == LINK:
        target = entry.path.read_bytes().decode("utf-8", "surrogateescape")
        return Entry(entry.path, with_mode(entry.status, stat.S_IFLNK), target) if target else entry
    return entry._replace(status=with_mode(entry.status, stat.S_IFREG | 0o755)) if kind == EXECUTABLE else entry


def _fingerprint(known: SyncCache, name: str, entry: Entry) -> str:
    path, status, link, _ = entry
    if link:
        return f"l:{link}"
    if not stat.S_ISREG(status.st_mode):
        return fingerprint(path, status)
    return fingerprint(path, status, known.hash_of(name, [status], partial(checksum, path, status.st_size)))


def _upload_entries(path: str, root: Path) -> Iterator[tuple[str, Entry]]:
    """Yield each file of a separate upload, which is not a result, with its name in the task."""
    if not path:
        raise ArchiveError("Cannot upload an empty path. Use '.' for the current directory.")
    source = (root / path).resolve(strict=True)
    top = upload_name(path, root)
    if top:
        yield top, Entry(source, file_status(source))
    if source.is_dir():
        for name, status in walk(source):
            yield f"{top}/{name}".removeprefix("/"), Entry(source / name, status)


def _upload(agents: Agents, path: str, root: Path, known: SyncCache, progress: Progress | None) -> str:
    """Send a separate upload, and return its digest. It is not read if it is unchanged and the cluster has it."""
    pack = cache(partial(pack_path, path, root, exact=True))
    statuses = [file.lstat() for file in _tree((root / path).resolve())]
    digest = known.hash_of(f"/{path}", statuses, lambda: pack().digest)
    if agents.find_missing_files({"digests": [digest]}).json()["digests"]:
        return upload_archive(agents, pack(), progress, path)
    return digest


def _select(agents: Agents, root: Path, copy: Copy, uploaded: Listing, known: SyncCache) -> Listing:
    """Return the files to send. Raises Conflict if the task would miss a path without the user's decision."""
    named = [path for path in copy.named if path not in uploaded]
    # The user may have entered a password into an ignored file that a job has created.
    selection = Selection(root, [name for name in known.results if _is_unedited(root, name, known)])
    reason = "it is a home or root directory" if copy.is_automatic and root in (Path.home(), Path(root.anchor)) else ""
    try:
        if not reason:
            selection.add_directory(uploaded)
    except DirectoryTooLarge:
        if not copy.is_automatic:
            raise
        selection = Selection(root, ())
        reason = "it is too large"
    for path in named if copy.is_automatic else ():
        is_missing = path not in selection.entries and (root / path).is_file()
        if is_missing and (root / path).parent.resolve() == (root / path).parent:
            selection.add_file(path)
    selection.check_size()
    # An upload below a link needs a real directory in the link's place.
    for parent in all_parents(uploaded):
        selection.remove_link(parent)
    dangers = []
    if undecided := {} if is_accepted(agents, OMITTED_FILES) else selection.undecided():
        if _ask_for_rules(agents, root, undecided):
            return _select(agents, root, copy, uploaded, known)
        lines = abbreviate([f"`!{pattern}`" for pattern in undecided], LINES_MAX)
        text = (
            f"The copy would omit {abbreviate([path for paths in undecided.values() for path in paths])}. Add these "
            f"lines to {RULES_FILE}: {lines}. With its !, a line sends the paths. Without it, the line omits them."
        )
        dangers.append(Danger(OMITTED_FILES, text))
    if reason:
        text = (
            f"The job would get only the files that its command names, and no copy of {root}, because {reason}. "
            "Submit it from a project's directory, or send its files with --upload."
        )
        dangers.append(Danger(OMITTED_FILES, text))
    for path in (path for path in named if path.startswith("../")):
        advice = f"add `--upload {shlex.quote(path)}`, and write {shlex.quote(upload_name(path, root))}"
        text = f"{path} is outside the directory that the job gets. To send it, {advice} in the command."
        dangers.append(Danger(OUTSIDE_PATHS, text))
    if linked := selection.hard_links():
        text = f"These hard links would be separate files in the copy: {abbreviate(linked)}. Use symbolic links."
        dangers.append(Danger(DIFFERENT_RESULTS, text))
    require_consent(agents, dangers)
    return selection.entries


def _is_unedited(root: Path, name: str, known: SyncCache) -> bool:
    entry = Entry(root / name, file_status(root / name))
    return content_of(_fingerprint(known, name, entry)) == known.results[name]


def _ask_for_rules(agents: Agents, root: Path, undecided: Mapping[str, Sequence[str]]) -> bool:
    """Ask on a terminal which paths to send, and store the answers. Return whether there is a terminal."""
    prompt = agents.risk_prompt
    if prompt is None or not prompt.can_ask():
        return False
    lines = []
    for pattern, paths in undecided.items():
        is_link = os.path.islink(root / paths[0]) and os.path.exists(root / paths[0])
        subject = f"the target of {paths[0]}" if is_link and len(paths) == 1 else abbreviate(paths)
        is_sent = prompt.ask(f"{RULES_FILE} has no line for {pattern} yet. Send {subject} with your jobs?")
        lines.append("!" * is_sent + pattern)
    add_rules(root, lines)
    return True


def _send(
    agents: Agents, listing: Listing, fingerprints: Mapping[str, str], known: SyncCache, progress: Progress | None
) -> list[str]:
    """Upload the files that the cluster lacks, and return the digests of all archives in order."""
    current = {name: fingerprints[name] for name in sorted(listing)}
    archives = _reusable(agents, known.archives, current)
    provided = {name: value for archive in archives for name, value in archive.files.items()}
    for group in _groups({name: listing[name] for name, value in current.items() if provided.get(name) != value}):
        # The last archive that has a directory determines its mode and time.
        names = sorted({*group, *all_parents(group)})
        require_unchanged = partial(_require_unchanged, {name: listing[name] for name in group}, current)
        try:
            archive = pack_entries({name: listing[name] for name in names})
            require_unchanged()
            upload_archive(agents, archive, progress, group[0])
        except ClientError:  # The upload reads the files again.
            require_unchanged()
            raise
        archives = [earlier for earlier in archives if earlier.digest != archive.digest]
        archives.append(SentArchive(archive.digest, archive.size_bytes, {name: current[name] for name in names}))
    known.archives = archives
    return [archive.digest for archive in archives]


def _require_unchanged(listing: Listing, fingerprints: Mapping[str, str]) -> None:
    for name, (path, status, *_) in listing.items():
        is_touched = stat.S_ISREG(status.st_mode) and version_of([path.lstat()]) != version_of([status])
        if is_touched and fingerprint(path, status) != fingerprints[name]:  # A log may have grown.
            raise _FileChanged(f"{name} changed while it was being read. Try again, or list it in {RULES_FILE}.")


def _reusable(agents: Agents, archives: Sequence[SentArchive], current: Mapping[str, str]) -> list[SentArchive]:
    """Return the earlier archives that are still useful. A later archive can replace a file, but not remove it."""
    candidates = [
        archive
        for archive in archives
        if all(current.get(name, "")[:1] == value[:1] for name, value in archive.files.items())
        and any(current[name] == value and value[0] != DIRECTORY for name, value in archive.files.items())
    ]
    if not candidates:
        return []
    largest = sorted(candidates, key=lambda archive: -archive.size_bytes)[:REUSED_ARCHIVES_MAX]
    digests = [archive.digest for archive in largest]
    missing = agents.find_missing_files({"digests": digests}).json()["digests"]
    return [archive for archive in candidates if archive.digest in digests and archive.digest not in missing]


def _groups(listing: Listing) -> Iterator[list[str]]:
    """Split files into the contents of at most 2 * NEW_ARCHIVES + 1 archives. A large file gets its own."""
    bytes_max = max(ARCHIVE_BYTES_MIN, sum(entry.status.st_size for entry in listing.values()) // NEW_ARCHIVES)
    names: list[str] = []
    size_bytes = 0
    for name, (_, status, *_) in listing.items():
        if names and size_bytes + status.st_size > bytes_max:
            yield names
            names = []
            size_bytes = 0
        names.append(name)
        size_bytes += status.st_size
    if names:
        yield names
