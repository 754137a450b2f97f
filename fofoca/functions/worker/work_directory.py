"""Warn about the files that calls leave in the work directory, or delete them if the client requests that.

Deleting them gives each call of a warm worker the directory that a new job would have. No copy of the uploads exists,
so a worker whose call has changed one must be replaced.
"""

from __future__ import annotations

import os
import stat
import sys

from .events import events
from .layout import DIRECTORY, FRESH_DIRECTORY, RETURNED_FILES, ROOT, path_of

NAMED_MAX = 3

Entries = dict[str, tuple[int, ...]]
"""The mode of each path, followed by the attributes that reveal a change. A directory precedes its contents."""


class _WorkDirectory:
    def __init__(self) -> None:
        self._is_enabled = FRESH_DIRECTORY in os.environ
        self._initial: Entries | None = None
        self._returned = os.environ.get(RETURNED_FILES, "").splitlines()
        self._may_warn = not self._is_enabled and "*" not in self._returned
        self._began_ns = self._checked_ns = 0
        self.returns_files = bool(self._returned)
        self._known: Entries = {}

    def changed_paths(self) -> list[str]:
        """Return the relative paths that were added, changed or removed since the previous call, if files return."""
        former, self._known = self._known, _scan(skip_errors=True) if self._returned else {}
        return list({path.removeprefix(ROOT) for path, _ in former.items() ^ self._known.items()})

    def remove_failed_paths(self, failed: set[str], kept: set[str]) -> None:
        """Delete the files of failed calls, which a retry has received together with those of the finished calls.

        If they have changed any path in `kept`, everything stays, because undoing only a part could lose data.
        """
        names = (path.lstrip("/") for path in failed & kept)
        if shared := sorted(name for name in names if _matches(name, self._returned)):
            events.notices.append(
                f"A call is retried with the files of its failed try, which changed {', '.join(shared[:NAMED_MAX])}. "
                "The other calls of its batch share them. To give each try a fresh directory, pass chunksize=1."
            )
            return
        for path in sorted(set(self.changed_paths()) - kept, reverse=True):
            if os.path.islink(ROOT + path) or not os.path.isdir(ROOT + path):
                os.unlink(ROOT + path)
            elif not os.listdir(ROOT + path):
                os.rmdir(ROOT + path)

    def record(self, *, may_have_changed: bool) -> None:
        """Record the state before a call. It includes the files of imports and the initializer, which run only once."""
        if self._is_enabled and (may_have_changed or self._initial is None):
            self._initial = _scan()
        if self._may_warn and not self._began_ns:
            os.makedirs(path_of(DIRECTORY), exist_ok=True)
            os.utime(path_of(DIRECTORY))  # The file system's clock can lag behind that of `time`.
            self._began_ns = os.stat(path_of(DIRECTORY)).st_ctime_ns

    def warn_about_new_files(self, *, is_last: bool) -> None:
        """Warn once about files that the user does not receive. Most calls only check whether the top has changed."""
        if not (self._may_warn and self._began_ns):
            return
        try:
            changed_ns = os.stat(ROOT).st_ctime_ns
            if changed_ns == self._checked_ns and not is_last:
                return
            self._checked_ns = changed_ns
            entries = _scan()
        except OSError:  # A call has removed a directory or its permissions. The warning is only a hint.
            return
        names = sorted(
            os.path.relpath(path, ROOT)
            for path, (mode, *attributes) in entries.items()
            if stat.S_ISREG(mode) and attributes[-1] >= self._began_ns
        )
        names = [name for name in names if not _matches(name, self._returned)]
        if names:
            self._may_warn = False
            more = f" and {len(names) - NAMED_MAX} more files" if len(names) > NAMED_MAX else ""
            events.notices.append(
                f"A call wrote {', '.join(names[:NAMED_MAX])}{more} in its task's directory, which is deleted. "
                "To run calls in a copy of your directory and receive their files, pass sync=True to the Executor."
            )

    def explain(self, error: BaseException | None) -> None:
        """Add a note to the exception of a call that has probably expected the client's directory."""
        is_relative = isinstance(error, FileNotFoundError) and not str(error.filename or "/").startswith("/")
        if error is not None and is_relative and "*" not in self._returned:
            error.add_note("A task has its own directory. To give it a copy of yours, pass sync=True to the Executor.")

    def restore(self) -> bool:
        """Delete the files that a call has added. Return whether the directory has its recorded state again."""
        if self._initial is None:
            return True
        try:
            entries = _scan()
            for path in reversed(list(entries)):
                if path not in self._initial:
                    mode, *_ = entries.pop(path)
                    remove = os.rmdir if stat.S_ISDIR(mode) else os.unlink
                    remove(path)
        except OSError as error:
            print(f"This worker exits, because it cannot clean its work directory: {error}", file=sys.__stderr__)
            return False
        return entries == self._initial


def _matches(name: str, patterns: list[str]) -> bool:
    from fnmatch import fnmatchcase

    return any(fnmatchcase(f"{name}/", f"{os.path.normpath(pattern)}/*") or pattern == "." for pattern in patterns)


def _scan(*, skip_errors: bool = False) -> Entries:
    """List the work directory without mounted volumes, the targets of links, bytecode and the worker's own files."""
    excluded = {path_of(DIRECTORY), *_mount_points()}
    entries: Entries = {}
    directories = [ROOT]
    while directories:
        directory = directories.pop()
        if skip_errors and not os.access(directory, os.R_OK | os.X_OK):
            continue
        for entry in list(os.scandir(directory)):
            if entry.path in excluded or entry.name == "__pycache__":
                continue
            status = entry.stat(follow_symlinks=False)
            if stat.S_ISDIR(status.st_mode):
                entries[entry.path] = (status.st_mode,)
                directories.append(entry.path)
            else:
                entries[entry.path] = (status.st_mode, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    return entries


def _mount_points() -> list[str]:
    """Return all mount points. `os.path.ismount` would miss a volume on the work directory's own file system."""
    with open("/proc/self/mounts", "rb") as mounts:
        escaped = [line.split(b" ")[1] for line in mounts]
    # The kernel writes a space as \040. The round trip through Latin-1 leaves unescaped bytes unchanged.
    return [os.fsdecode(path.decode("unicode_escape").encode("latin-1")) for path in escaped]


work_directory = _WorkDirectory()
