"""Merge the results of `--sync` into the user's directory without losing data. All functions block."""

import itertools
import os
import shutil
import stat
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterator, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

from fofoca.archives import ArchiveError
from fofoca.local_system import IS_WINDOWS, current_umask, is_link, is_locked, open_files, set_mode, user_id
from fofoca.result_names import LINK, Original, translate
from fofoca.risks import DIFFERENT_RESULTS, Danger
from fofoca.sync_cache import SyncCache, producer_of, run_in
from fofoca.sync_manifest import (
    CONTESTED,
    DELETED,
    DIRECTORY,
    HARD_LINKED,
    OMITTED,
    REPORT,
    REPOSITORIES,
    SPECIAL,
    WRITER,
    abbreviate,
    all_parents,
    content_in,
    content_of,
    content_of_bytes,
    fingerprint,
    history,
    link_target,
    new_parents,
    parents_of,
    read_manifest,
    read_report,
    stamp,
    walk,
)
from fofoca.sync_selection import BUILD_FILES, DirectoryTooLarge, Selection, followed, project_rules
from fofoca.tar.extraction import temporary_beside
from fofoca.warning_kinds import WarningText, as_advice

CLOCK_SKEW_MAX_NS = 900 * 10**9
"""A result that is less far in the future comes from a node with a fast clock. It would look newer than later edits."""
DIFFERENCES = {
    CONTESTED: "several tasks that the job depends on wrote these files, and it received only one version",
    REPOSITORIES: "the job created or changed these Git repositories, which do not return",
}
NOTES = {
    HARD_LINKED: "these hard links arrive as separate files",
    SPECIAL: "these named pipes and sockets do not return",
}
"""The entries of a report that do not affect the content of any file."""
SQLITE_HEADER = b"SQLite format 3\0"
SQLITE_SUFFIXES = ("-journal", "-wal", "-shm")
REPEATED = "repeated"
"""Replaces a producer's label once its task has run again without writing the file."""


class Runs(NamedTuple):
    """The `run_key` of a job, and those of related jobs."""

    own: str = ""
    of_step: Collection[str] = ()
    """The earlier runs of the same job or step."""
    of_whole: Container[str] = ()


def merge_results(
    staged: Mapping[str, Path],
    directory: Path,
    job_id: int,
    known: SyncCache,
    warn: Callable[[WarningText], None],
    originals: Mapping[str, Original] = {},
    runs: Runs | None = None,
) -> tuple[list[Path], list[Danger]]:
    """Move the extracted results of tasks into a directory. Return their paths, and the differences from a local run.

    `staged` has each task's files by its label, which is "" for the only task of a job. A result that would replace
    a changed local file, or that differs between tasks, is moved to fofoca-ID/LABEL instead. A file that the job has
    deleted, or an earlier result that it did not receive and has replaced, is moved to fofoca-ID-old. `originals`
    describes the results that have other names or kinds here. Raises OSError.
    """
    merge = _Merge(staged, directory, job_id, known, originals, runs or Runs())
    try:
        paths = merge.run()
    finally:
        for text in _describe(merge.notes):
            warn(as_advice(f"job {job_id}: {text}"))  # Python would show the equal warnings of several jobs only once.
    return paths, [Danger(DIFFERENT_RESULTS, f"Job {job_id}: {text}.") for text in _describe(merge.differences)]


def retire_results(
    directory: Path,
    job_id: int,
    known: SyncCache,
    warn: Callable[[WarningText], None],
    tasks: Mapping[str, Container[str]],
) -> None:
    """Move the unedited results that no current task has produced to fofoca-ID-old. Raises OSError.

    `tasks` maps the `run_key` of each run of a whole to the labels that its step still has.
    """
    merge = _Merge({}, directory, job_id, known, known.originals, Runs(of_whole=tasks))
    merge.retire(tasks)
    for text in _describe(merge.notes):
        warn(as_advice(f"job {job_id}: {text}"))


def _describe(messages: Mapping[str, list[str]]) -> Iterator[str]:
    return (f"{text}: {abbreviate(list(dict.fromkeys(names)))}" for text, names in messages.items() if names)


class _Merge:
    """All paths are local ones, also those that come from the manifest and the reports."""

    def __init__(
        self,
        staged: Mapping[str, Path],
        directory: Path,
        job_id: int,
        known: SyncCache,
        originals: Mapping[str, Original],
        runs: Runs,
    ) -> None:
        self._runs = runs
        self._staged = staged
        self._directory = directory
        self._root = directory.resolve()
        self._aside = f"fofoca-{job_id}"
        self._rules = project_rules(self._root)
        self.cache = known
        self.cache.originals = dict(originals)
        self._local_names = {original.path: name for name, original in originals.items() if original.path != name}
        self._manifest: dict[str, str] = {}
        self._report = defaultdict[str, list[str]](list)
        self._reports = {
            label: {WRITER: [f"{job_id}.{label}"]} | self._local_report(path) for label, path in staged.items()
        }
        self._versions = defaultdict[str, dict[str, str]](dict)
        """The fingerprints of each result by task."""
        self.notes = defaultdict[str, list[str]](list)
        """The paths that each warning names."""
        self.differences = defaultdict[str, list[str]](list)
        """The paths that differ from a local run, by the reason."""
        self._checked = ""
        """The last path of `_local_path`. Its parents remain directories, because only that path changes next."""
        self._last_spare = ""
        self._umask = current_umask()
        self._open_files = cache(open_files)
        self._began_ns = time.time_ns()
        for label, source in staged.items():
            self._manifest = self._manifest or self._local_manifest(source)
            for name, values in self._reports[label].items():
                self._report[name] += values
            for name, status in walk(source):
                self._versions[name][label] = fingerprint(source / name, status)
        self._is_exact = REPORT in self._manifest
        self.notes |= {text: self._report[note] for note, text in NOTES.items()}
        self.differences |= {text: self._report[note] for note, text in DIFFERENCES.items()}

    def _local_manifest(self, source: Path) -> dict[str, str]:
        manifest = read_manifest(source)
        if not self._local_names:
            return manifest
        # Without the cache, a file was sent under its local name. A task that wrote the original one did not read it.
        sent_as_local = {name for name in self._local_names.values() if manifest.get(name, "").startswith("f:")}
        local = {name: OMITTED + content_of(manifest.pop(name)) for name in sent_as_local}
        names = {translate(name, self._local_names): value for name, value in manifest.items()}
        return local | {name: self._local_value(name, value) for name, value in names.items()}

    def _local_report(self, source: Path) -> dict[str, list[str]]:
        report = {}
        for key, values in read_report(source).items():
            if key.startswith("/"):
                report[key] = [translate(value, self._local_names) for value in values]
            else:
                name = translate(key, self._local_names)
                report[name] = []
                for writer, _, value in (version.partition(" ") for version in values):
                    report[name].append(f"{writer} {self._local_value(name, content_of(value))}")
        return report

    def _local_value(self, name: str, value: str) -> str:
        """Return the fingerprint that a task's file has on Windows, where a link is a file with its target."""
        if IS_WINDOWS and value.startswith("l:") and self.cache.originals.get(name, Original("")).kind == LINK:
            return content_of_bytes(value[2:].encode("utf-8", "surrogateescape"))
        return value

    def run(self) -> list[Path]:
        paths = []
        directories = {}
        current = {name for name in self._versions if not self._is_superseded(name)}
        current |= all_parents(current)
        ordered = sorted(current)
        unsafe = {name for name in ordered if self._would_corrupt_database(name)}
        before_deletions = {name: path.stat() for name in ordered if (path := self._local_path(name)) and path.is_dir()}
        self._apply_deletions()
        self._note_repeated_tasks()
        for name in ordered:
            by_task = self._versions[name]
            files = {label: value for label, value in by_task.items() if not value.startswith(DIRECTORY)}
            if name in unsafe:
                paths += self._set_aside(name, files, "belong to a database that is open or has changed here")
                continue
            if len(files) == len(by_task):
                paths += self._merge_file(name, files)
                continue
            status = (self._staged[next(label for label in by_task if label not in files)] / name).lstat()
            path = self._local_path(name)
            existing = fingerprint(path) if path else "blocked"
            if path is None or content_of(existing) not in ("", DIRECTORY):
                self.differences["the job made these directories, which are files or links here"].append(name)
            else:
                directories[name] = (path, status, before_deletions.get(name))
                path.mkdir(exist_ok=True)
                if self._is_exact and not path.stat().st_mode & stat.S_IWUSR and path.stat().st_uid == user_id():
                    path.chmod(path.stat().st_mode | stat.S_IWUSR)  # `_set_attributes` restores the mode.
            paths += self._set_aside(name, files, "differ between tasks")
        self.cache.producers |= {name: [self._runs.own] for name in directories.keys() - self._manifest.keys()}
        if self._is_exact:
            for name, (path, status, before) in reversed(directories.items()):
                self._set_attributes(path, name, status, before)
        for report in self._reports.values():
            for name in report.get(DELETED, ()):
                if name in report and not os.path.lexists(self._root / name):
                    self.cache.lineages[name] = history(report, name, "")
        created = (name for name in self._versions if name.endswith("/pyvenv.cfg") and name not in self._manifest)
        text = "these virtual environments contain the paths of the job's copy, so create them again to use them here"
        self.notes[text] = [name.rpartition("/")[0] for name in created]
        if self._is_exact and self._versions and not self._manifest.keys().isdisjoint(BUILD_FILES):
            self._touch_edited_sources()
        return paths

    def _note_repeated_tasks(self) -> None:
        """Record the earlier results of these tasks that they have neither received nor written again."""
        earlier = {producer_of(run, label) for run in self._runs.of_step for label in self._staged}
        for name in (self.cache.withheld & self.cache.producers.keys()) - self._versions.keys():
            if self._manifest.get(name, "").startswith(OMITTED):
                self.cache.producers[name] = [
                    producer_of(run_in(producer), REPEATED) if producer in earlier else producer
                    for producer in self.cache.producers[name]
                ]

    def retire(self, tasks: Mapping[str, Container[str]]) -> None:
        parents = set[str]()
        for name in sorted(filter(self._is_of_whole, self.cache.results)):
            producers = (producer.partition("#") for producer in self.cache.producers[name])
            if any(label in tasks[run] for run, _, label in producers):
                continue
            path = self._local_path(name)
            if path and self._content(path, name) == self.cache.results[name] and not is_locked(path):
                self._keep_old(name, path, "the current rows and steps no longer produce these files")
                del self.cache.producers[name]
                parents.update(filter(self._is_of_whole, parents_of(name)))
        for name in sorted(parents, reverse=True):
            with suppress(OSError):  # It has other files.
                (self._root / name).rmdir()

    def _is_of_whole(self, name: str) -> bool:
        """Return whether only the runs of this job or workflow have written a path."""
        return all(run_in(producer) in self._runs.of_whole for producer in self.cache.producers.get(name, [""]))

    def _apply_deletions(self) -> None:
        """Remove the paths that the job has deleted, unless they have content that it did not receive."""
        deleted = {
            name
            for report in self._reports.values()
            for name in report.get(DELETED, ())
            if name not in self._versions
            and history(report, name, "")[-1] not in self.cache.lineages.get(name, [])[:-1]
        }
        for name in sorted(deleted, reverse=True):  # A directory follows its content.
            path = self._local_path(name)
            if path is None or not os.path.lexists(path):
                continue
            is_directory = path.is_dir() and not is_link(path)
            is_own = not any(walk(path)) if is_directory else self._is_received(name) and not is_locked(path)
            if (
                not is_own
                or self._would_corrupt_database(name)
                or followed(self._rules, self._root, self._root / name) != self._root / name
            ):
                self.differences["the job deleted these paths, but they have changed or are in use here"].append(name)
            elif is_directory and not any(path.iterdir()):
                path.rmdir()
            else:
                self._keep_old(name, path, "the job deleted or renamed these paths")

    def _history(self, name: str, label: str) -> list[str]:
        return history(self._reports[label], name, content_of(self._versions[name][label]))

    def _lineage(self, name: str) -> list[str]:
        """Return the versions that led to a local path, or none if the user has changed it."""
        lineage = self.cache.lineages.get(name, [])
        return lineage if lineage and content_in(lineage[-1]) == self._local_content(name) else []

    def _is_superseded(self, name: str) -> bool:
        """Return whether a job that depends on this one has already returned a later version, or deleted the path."""
        earlier = set(self.cache.lineages.get(name, [])[:-1])
        return all(self._history(name, label)[-1] in earlier for label in self._versions[name]) and bool(
            self._lineage(name)
        )

    def _is_received(self, name: str) -> bool:
        """Return whether the job has received or produced the local content of a path."""
        known = (self._manifest.get(name, ""), *self._versions.get(name, {}).values())
        return self._local_content(name) in ("", *map(content_of, known), *map(content_in, self._report.get(name, ())))

    def _would_corrupt_database(self, name: str) -> bool:
        """Return whether a result would combine the files of an SQLite database from the job with other local ones."""
        database = name.rpartition("-")[0] if name.endswith(SQLITE_SUFFIXES) else name
        path = self._local_path(database)
        journals = [f"{path}{suffix}" for suffix in SQLITE_SUFFIXES if path and os.path.lexists(f"{path}{suffix}")]
        if path is None or (name == database and not journals) or not _is_database(path):
            return False
        if any(is_locked(journal) or os.path.realpath(journal) in self._open_files() for journal in journals):
            return True  # A connection is in a transaction, or has cached the log's index.
        if name == database and f"{path}-wal" not in journals:
            return False
        is_replaceable = self._is_received(database) or self._manifest.get(database) == OMITTED + self._local_content(
            database
        )
        return not (is_replaceable and self._is_received(f"{database}-wal"))

    def _retire_journals(self, database: str) -> None:
        """Move the local journals that the job no longer has. SQLite would apply them to the new database."""
        for name in (database + suffix for suffix in SQLITE_SUFFIXES):
            is_kept = self._manifest.get(name, "").startswith("f:") and name not in self._report[DELETED]
            if not is_kept and name not in self._versions and (path := self._local_path(name)) and path.is_file():
                self._keep_old(name, path, "these journals do not belong to the job's database")

    def _written(self, name: str, by_task: dict[str, str]) -> dict[str, str]:
        """Omit the tasks that have only touched a file, or that pass on a version which another task has changed."""
        if received := set(self._report.get(name, ())):
            own = {label: value for label, value in by_task.items() if self._history(name, label)[-1] not in received}
            return own or by_task
        original = content_of(self._manifest.get(name, ""))
        return {label: value for label, value in by_task.items() if content_of(value) != original}

    def _merge_file(self, name: str, by_task: dict[str, str]) -> list[Path]:
        original = self._manifest.get(name, "")
        written = self._written(name, by_task)
        latest = {label: self._history(name, label)[-1] for label in by_task}
        if len(set(map(content_of, written.values()))) > 1:
            return self._set_aside(name, written, "differ between tasks")
        label, value = next(iter((written or by_task).items()))
        source = self._staged[label] / name
        path = self._local_path(name)
        existing = self._content(path, name) if path else DIRECTORY
        if not written and existing != content_of(value):
            return []
        is_earlier_result = original.startswith(OMITTED) and existing == original.removeprefix(OMITTED)
        bases = (content_of(original), *map(content_in, self._report.get(name, ())))
        replaceable = ("", content_of(value), *bases)
        if path is None or existing == DIRECTORY:
            return self._set_aside(name, written, "would replace a directory, or are below a link or a file")
        if existing not in replaceable and not is_earlier_result:
            kind = "files that have changed here" if original else "ignored or new files, which the job did not receive"
            return self._set_aside(name, written, f"would replace {kind}")
        if existing != content_of(value) and is_locked(path):
            return self._set_aside(name, written, "would replace files that are read-only or open in another program")
        status = source.lstat()
        lineage = self._lineage(name) if existing == content_of(value) else []
        has_rival = bool(lineage) and latest[label] not in lineage and existing not in bases and not is_earlier_result
        before = path.lstat() if existing.startswith("f:") else None
        if existing not in replaceable and not (name in self.cache.withheld and self._is_of_whole(name)):
            self._keep_old(name, path, "the job replaced these files without having received them")
        if existing != content_of(value):
            if _is_database(source):
                self._retire_journals(name)
            self._replace(name, source, path)
        if not stat.S_ISLNK(status.st_mode):
            self._set_attributes(path, name, status, before)
        if has_rival or len({latest[label] for label in written}) > 1:
            self.differences["each task had its own copy of these equal results, and only one was kept"].append(name)
        if written:
            self._record_producers(name, original, written)
            self.cache.results[name] = content_of(value)
            versions = [version for label in written for version in self._history(name, label)]
            is_continued = has_rival or latest[label] in lineage
            self.cache.lineages[name] = list(dict.fromkeys([*(lineage if is_continued else ()), *versions]))
        return [self._directory / name]

    def _record_producers(self, name: str, original: str, labels: Collection[str]) -> None:
        earlier = self.cache.producers.get(name, [])
        if not original or original.startswith(OMITTED):
            earlier = []
        elif self._runs.own not in map(run_in, earlier) and self.cache.results.get(name) != content_of(original):
            earlier = [""]
        own = (producer_of(self._runs.own, label) for label in labels)
        self.cache.producers[name] = list(dict.fromkeys([*earlier, *own]))

    def _replace(self, name: str, source: Path, path: Path) -> None:
        """Replace a file atomically, unless a local program would then continue to use the old one."""
        are_files = path.is_file() and not path.is_symlink() and not source.is_symlink()
        is_open = are_files and os.path.realpath(path) in self._open_files()
        # A reader may have mapped the file into its memory, as with a library.
        if is_open and (self._open_files()[os.path.realpath(path)] or _is_database(path)):
            if _overwrite(source, path):
                return
            self.differences["a program has the earlier version of these files open, so restart it"].append(name)
        with temporary_beside(str(path)) as temporary:  # The source can be on another file system.
            shutil.move(source, temporary)
            os.replace(temporary, path)

    def _local_content(self, name: str) -> str:
        path = self._local_path(name)
        return self._content(path, name) if path else ""

    def _content(self, path: Path, name: str) -> str:
        return f"l:{link_target(path, name, self._root)}" if is_link(path) else content_of(fingerprint(path))

    def _local_path(self, name: str) -> Path | None:
        """Return the path of a result, or None if a parent is no directory. Only included links are followed."""
        for parent in new_parents(name, self._checked):
            path = followed(self._rules, self._root, self._root / parent)
            if is_link(path) or not path.is_dir():
                self._checked = parent
                return None
        self._checked = name
        return followed(self._rules, self._root, self._root / name)

    def _set_attributes(self, path: Path, name: str, status: os.stat_result, before: os.stat_result | None) -> None:
        """Give a result its mode and time from the task. `before` is the status of the path that it replaces."""
        original = self._manifest.get(name, "")
        is_directory = stat.S_ISDIR(status.st_mode)
        mode = stat.S_IMODE(status.st_mode)
        is_received = self._is_exact and original.startswith(("f:", "d:"))
        is_mode_chosen = original.split(":")[-2] != f"{mode:o}" if is_received else mode not in (0o644, 0o755)
        if not (is_mode_chosen and self._is_exact):
            mode = (0o777 if mode & stat.S_IXUSR else 0o666) & ~self._umask  # A task has its own umask.
            if before is not None:
                is_same_kind = not (before.st_mode ^ mode) & stat.S_IXUSR or is_received or is_directory
                mode = stat.S_IMODE(before.st_mode) if is_same_kind else before.st_mode & 0o666 | mode & 0o111
        modified_ns = status.st_mtime_ns
        if is_directory and before is not None and not original.endswith(stamp(before)):
            modified_ns = max(modified_ns, before.st_mtime_ns)
        if self._began_ns < modified_ns < self._began_ns + CLOCK_SKEW_MAX_NS:
            modified_ns = self._began_ns
        try:
            if stat.S_IMODE(path.stat().st_mode) != mode:
                set_mode(path, mode | (path.stat().st_mode & stat.S_ISGID if is_directory else 0))
            os.utime(path, ns=(modified_ns, modified_ns))
        except OSError as error:
            self.notes[f"cannot set the mode and time of these results ({error.strerror})"].append(name)

    def _set_aside(self, name: str, by_task: Mapping[str, str], reason: str) -> list[Path]:
        paths = []
        for label, value in by_task.items():
            path = self._spare_path(self._aside, f"{label}/{name}" if label else name)
            if content_of(fingerprint(path)) not in ("", content_of(value)):
                raise ArchiveError(f"Cannot write {path} without losing data. Use another directory.")
            os.replace(self._staged[label] / name, path)
            paths.append(path)
        if paths:
            self.differences[f"these results are in {self._directory / self._aside}, because they {reason}"].append(
                name
            )
        return paths

    def _keep_old(self, name: str, path: Path, reason: str) -> None:
        top = f"{self._aside}-old"
        first = self._spare_path(top, name)
        candidates = itertools.chain([first], (Path(f"{first}.{number}") for number in itertools.count(2)))
        shutil.move(path, next(candidate for candidate in candidates if not os.path.lexists(candidate)))
        self.notes[f"{reason}. Their old content is in {top}"].append(name)

    def _spare_path(self, top: str, name: str) -> Path:
        """Create the parents of a path in a directory that Git and later jobs ignore, and return the path."""
        for parent in new_parents(f"{top}/{name}", self._last_spare):
            if is_link(self._directory / parent):
                raise ArchiveError(f"Cannot write to {self._directory / parent}: it is a link. Use another directory.")
            (self._directory / parent).mkdir(exist_ok=True)
        self._last_spare = f"{top}/{name}"
        if not os.path.lexists(self._directory / top / ".gitignore") and name != ".gitignore":
            (self._directory / top / ".gitignore").write_text("*\n")
        return self._directory / top / name

    def _touch_edited_sources(self) -> None:
        """Make the files that the user has changed or added since the submission newer than the results."""
        selection = Selection(self._root, ())
        with suppress(DirectoryTooLarge):  # The files that were selected until then are still compared.
            selection.add_directory(())
        for name, (path, status, *_) in selection.entries.items():
            if name in self._versions or name in self.cache.results or name.endswith((".out", ".log")):
                continue
            if name not in self._manifest and "/." in f"/{name}":  # Editors and other tools create hidden files.
                continue
            is_same = self._manifest.get(name, "").endswith(f":{status.st_mtime_ns}")
            if stat.S_ISREG(status.st_mode) and not is_same and not self._open_files().get(str(path)):
                with suppress(PermissionError):
                    os.utime(path, ns=(status.st_atime_ns, max(status.st_mtime_ns, time.time_ns())))
                text = "these files have changed since the submission, so they were touched for the next run of make"
                self.notes[text].append(name)


def _overwrite(source: Path, path: Path) -> bool:
    """Copy a file's content into another one. Return False if that has failed halfway, so it must be replaced.

    The file first grows to its new size. If the disk is too full for that, it stays unchanged, and OSError is raised.
    """
    old_bytes = path.stat().st_size
    new_bytes = source.stat().st_size
    with source.open("rb") as new:
        try:
            with path.open("ab") as file:
                new.seek(old_bytes)
                shutil.copyfileobj(new, file)
        except OSError as error:
            os.truncate(path, old_bytes)
            raise OSError(error.errno, error.strerror, str(path)) from None
        try:
            with path.open("r+b") as file:
                new.seek(0)
                shutil.copyfileobj(new, file)
                file.truncate(new_bytes)
        except OSError:  # A hole, or a file system that copies on write, needs space even now.
            return False
    return True


def _is_database(path: Path) -> bool:
    if path.is_symlink() or not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(len(SQLITE_HEADER)) == SQLITE_HEADER
