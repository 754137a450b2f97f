"""Determine Fofoca's version, such as "0.11.0+965.g1a2b3c4d": the release, the commit count and the commit hash.

The version increases with every commit, also in the ordering of dpkg and pip. A build writes it into the package
metadata. In a checkout it comes from git. Running git takes as long as many CLI commands do, so the result is cached
until another commit is checked out.
"""

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
lazy import subprocess

RELEASE = "0.11.0"
ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
HASH_DIGITS = 8
_CACHE_FILE = os.path.join("node", "__pycache__", "version")
_REFLOG_TAIL_BYTES = 4096


def version(root: str = ROOT, search_path: Sequence[str] | None = None) -> str:
    """Return the version of the running code.

    `root` is the directory that contains the packages. `search_path` is the module search path, by default `sys.path`.
    """
    if os.path.exists(os.path.join(root, ".git")):
        return _cached_version(root) or _version_from_git(root)
    return _installed_version(sys.path if search_path is None else search_path) or RELEASE


def build_version(root: str = ROOT) -> str:
    """Return the version for a build of `root`.

    If there are uncommitted changes, the newest one's mtime is appended.
    """
    if os.path.exists(os.path.join(root, ".git")):
        changed = [os.path.join(root, name) for name in _git(root, "diff", "--name-only", "HEAD").splitlines()]
        times = [int(os.path.getmtime(path)) for path in changed if os.path.exists(path)]
        return _version_from_git(root) + (f".{max(times, default=0)}" if changed else "")
    with suppress(OSError), open(os.path.join(root, "PKG-INFO"), encoding="utf-8") as file:  # a source distribution
        return next((line.split()[1] for line in file if line.startswith("Version: ")), RELEASE)
    return RELEASE


def _installed_version(search_path: Sequence[str]) -> str:
    """Return the version of the first Fofoca distribution on the search path, or "" if there is none.

    The version is taken from the name of the metadata directory. `importlib.metadata` would give the same result, but
    importing it takes longer than most commands run.
    """
    for directory in search_path:
        try:
            names = os.listdir(directory or os.curdir)
        except OSError:
            continue
        for name in names:
            if name.startswith("fofoca-") and name.endswith((".dist-info", ".egg-info")):
                stem, _, _extension = name.removeprefix("fofoca-").rpartition(".")
                installed_version, _, _python_tag = stem.partition("-")
                return installed_version
    return ""


def _version_from_git(root: str) -> str:
    """Compute the version with git and cache it.

    A shallow clone cannot count its commits. It uses the count 0, which sorts below all other versions.
    """
    commits = _git(root, "rev-list", "HEAD").split()
    if not commits:
        return RELEASE
    commit = commits[0][:HASH_DIGITS]
    if _git(root, "rev-parse", "--is-shallow-repository") == "true":
        return f"{RELEASE}+0.g{commit}"
    result = f"{RELEASE}+{len(commits)}.g{commit}"
    with suppress(OSError), open(os.path.join(root, _CACHE_FILE), "w", encoding="ascii") as file:
        file.write(f"{result}\n")
    return result


def _cached_version(root: str) -> str:
    """Return the cached version for the checked-out commit, or "" if there is none."""
    try:
        with open(os.path.join(root, _CACHE_FILE), encoding="ascii") as file:
            result = file.read()
        release, _, commit = result.rstrip("\n").rpartition(".g")
        is_current = (
            result.endswith("\n") and release.startswith(f"{RELEASE}+") and _head_commit(root).startswith(commit)
        )
    except OSError, ValueError:
        return ""
    return result.rstrip("\n") if is_current else ""


def _head_commit(root: str) -> str:
    """Return the commit hash from the last line of HEAD's reflog, or "" if the reflog has no entry.

    Raises OSError if the reflog cannot be read.
    """
    git_directory = os.path.join(root, ".git")
    if os.path.isfile(git_directory):  # a linked worktree
        with open(git_directory, encoding="utf-8") as file:
            git_directory = os.path.join(root, file.read().removeprefix("gitdir: ").rstrip("\n"))
    with open(os.path.join(git_directory, "logs", "HEAD"), "rb") as log:
        size_bytes = log.seek(0, os.SEEK_END)
        log.seek(max(0, size_bytes - _REFLOG_TAIL_BYTES))
        _, _, line = log.read().rstrip(b"\n").rpartition(b"\n")
    if line.count(b" ") > 1:
        _old_commit, new_commit, _rest = line.split(b" ", 2)
        return new_commit.decode("ascii")
    return ""


def _git(root: str, *arguments: str) -> str:
    """Return the output of a git command, or "" if it fails. The checkout may belong to another user."""
    try:
        command = ["git", "-C", root, "-c", "safe.directory=*", *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=False, timeout=60).stdout.strip()
    except OSError, subprocess.SubprocessError:
        return ""
