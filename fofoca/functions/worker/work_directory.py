"""Fail the calls that leave files which the user does not receive. Delete those files if the client requests that.

Deleting them gives each call of a warm worker the directory that a new job would have. No copy of the uploads exists,
so a worker whose call has changed one must be replaced.
"""

import errno
import os
import stat
import sys
import time
lazy from fnmatch import fnmatchcase

from .layout import DIRECTORY, FRESH_DIRECTORY, INITIALIZER, RETURNED_FILES, ROOT, path_of
from .risks import LOST_FILES, Refusal, is_accepted

NAMED_MAX = 3
CLOCK_TICK_NS = 20_000_000
QUICK_ENTRIES = 20
SCAN_TIME_FRACTION_MAX = 0.1
"""Limits the time that short calls spend on scanning many uploaded files. A later call then gets the error."""

Entries = dict[str, tuple[int, ...]]
"""The mode of each path, followed by the attributes that reveal a change. A directory precedes its contents."""
_excluded: set[str] = set()


class _WorkDirectory:
    def __init__(self) -> None:
        self._is_enabled = FRESH_DIRECTORY in os.environ
        self._initial: Entries | None = None
        self._returned = os.environ.get(RETURNED_FILES, "").splitlines()
        self._may_lose = "*" not in self._returned and not is_accepted(LOST_FILES)
        self._checked: Entries | None = None
        self._next_scan = 0.0
        self._changed_ns = 0
        self._log_offsets: dict[str, int] = {}
        self.returns_files = bool(self._returned)
        self._known: Entries = {}

    def changed_paths(self) -> list[str]:
        """Return the relative paths that were added, changed or removed since the previous call, if files return."""
        former, self._known = self._known, _scan(skip_errors=True) if self._returned else {}
        return list({path.removeprefix(ROOT) for path, _ in former.items() ^ self._known.items()})

    def remove_failed_paths(self, failed: set[str], kept: set[str]) -> bool:
        """Delete the files of failed calls, which a retry has received together with those of the finished calls.

        Return False if they have changed any path in `kept`. Everything then stays, because undoing only a part could
        lose data.
        """
        names = (path.lstrip("/") for path in failed & kept)
        if shared := sorted(name for name in names if _matches(name, self._returned)):
            print(
                f"A failed call is not retried, because it has changed {', '.join(shared[:NAMED_MAX])}, which the "
                "other calls of its batch share. To give each try a fresh directory, pass chunksize=1.",
                file=sys.__stderr__,
            )
            return False
        for path in sorted(set(self.changed_paths()) - kept, reverse=True):
            if os.path.islink(ROOT + path) or not os.path.isdir(ROOT + path):
                os.unlink(ROOT + path)
            elif not os.listdir(ROOT + path):
                os.rmdir(ROOT + path)
        return True

    def record(self, *, may_have_changed: bool) -> None:
        """Record the state before a call. It includes the files of imports and the initializer, which run only once."""
        if self._is_enabled and (may_have_changed or self._initial is None):
            self._initial = _scan()
        if self._may_lose and (may_have_changed or self._checked is None):
            if self._checked is None and not os.path.exists(path_of(INITIALIZER)):
                # The client's logs already have the uploaded lines, and those of the imports.
                self._log_offsets = {path: os.path.getsize(path) for path in filter(os.path.isfile, self._log_files())}
            self._checked = _scan(skip_errors=True)

    def refusal(self, *, is_last: bool) -> Refusal | None:
        """Return the error for the calls since the previous check, if they have written files that do not return."""
        began = time.monotonic()
        if self._checked is None:
            return None
        try:
            changed_ns = os.stat(ROOT).st_ctime_ns
        except OSError:  # A call has removed the directory.
            changed_ns = 0
        if changed_ns == self._changed_ns and (not self._checked or (began < self._next_scan and not is_last)):
            return None
        # Within one tick of the file system's clock, a further change would leave the same time.
        self._changed_ns = changed_ns if time.time_ns() - changed_ns > CLOCK_TICK_NS else -1
        former, self._checked = self._checked, _scan(skip_errors=True)
        duration_s = time.monotonic() - began
        is_slow = len(self._checked) > QUICK_ENTRIES
        self._next_scan = began + duration_s / SCAN_TIME_FRACTION_MAX if is_slow else 0.0
        if former == self._checked:
            return None
        logs = self._log_files()
        changed = (
            os.path.relpath(path, ROOT)
            for path, attributes in self._checked.items()
            # Linking an upload into another task's directory changes the last attribute.
            if stat.S_ISREG(attributes[0]) and attributes[:-1] != former.get(path, ())[:-1] and path not in logs
        )
        names = sorted(name for name in changed if not _matches(name, self._returned))
        if not names:
            return None
        more = f" and {len(names) - NAMED_MAX} more files" if len(names) > NAMED_MAX else ""
        return Refusal(
            LOST_FILES,
            f"The call wrote {', '.join(names[:NAMED_MAX])}{more} in its task's directory, which is deleted. To run "
            "calls in a copy of your directory and receive their files, pass sync=True to the Executor, without "
            "keep_warm. Use the module tempfile for scratch files.",
        )

    def _log_files(self) -> set[str]:
        """Return the files of `logging` handlers that would be lost."""
        handlers = getattr(sys.modules.get("logging"), "_handlerList", ()) if self._may_lose else ()
        paths = (getattr(handler(), "baseFilename", "") for handler in list(handlers))
        own = (path for path in paths if path.startswith(f"{ROOT}/"))
        return {path for path in own if not _matches(os.path.relpath(path, ROOT), self._returned)}

    def take_logs(self) -> list[tuple[str, bytes]]:
        """Return the relative path and the new content of each log file, which the client appends to its own."""
        logs = []
        for path in filter(os.path.isfile, self._log_files()):
            with open(path, "rb") as file:
                offset = self._log_offsets.get(path, 0)
                file.seek(offset if offset <= os.path.getsize(path) else 0)
                logs.append((os.path.relpath(path, ROOT), file.read()))
                self._log_offsets[path] = file.tell()
        return [(name, content) for name, content in logs if content]

    def explain(self, error: BaseException | None) -> None:
        """Add a note to the exception of a call that has probably expected the client's directory."""
        is_relative = isinstance(error, FileNotFoundError) and not str(error.filename or "/").startswith("/")
        if error is not None and is_relative and "*" not in self._returned:
            error.add_note("A task has its own directory. To give it a copy of yours, pass sync=True to the Executor.")
        elif isinstance(error, OSError) and error.errno == errno.EROFS:
            error.add_note("To write files in your directory, use relative paths, and pass sync=True to the Executor.")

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
    return any(fnmatchcase(f"{name}/", f"{os.path.normpath(pattern)}/*") or pattern == "." for pattern in patterns)


def _scan(*, skip_errors: bool = False) -> Entries:
    """List the work directory without mounted volumes, the targets of links, bytecode and the worker's own files."""
    if not _excluded:
        _excluded.update((path_of(DIRECTORY), *_mount_points()))
    entries: Entries = {}
    directories = [ROOT]
    while directories:
        directory = directories.pop()
        try:
            for entry in list(os.scandir(directory)):
                if entry.path in _excluded or entry.name == "__pycache__":
                    continue
                status = entry.stat(follow_symlinks=False)
                if stat.S_ISDIR(status.st_mode):
                    entries[entry.path] = (status.st_mode,)
                    directories.append(entry.path)
                else:
                    entries[entry.path] = (status.st_mode, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
        except OSError:  # A call has removed the permissions, or its thread is deleting files.
            if not skip_errors:
                raise
    return entries


def _mount_points() -> list[str]:
    """Return all mount points. `os.path.ismount` would miss a volume on the work directory's own file system."""
    with open("/proc/self/mounts", "rb") as mounts:
        escaped = [line.split(b" ")[1] for line in mounts]
    # The kernel writes a space as \040. The round trip through Latin-1 leaves unescaped bytes unchanged.
    return [os.fsdecode(path.decode("unicode_escape").encode("latin-1")) for path in escaped]


work_directory = _WorkDirectory()
