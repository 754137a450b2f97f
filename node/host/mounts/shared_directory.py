"""Give a job of root's lab its owner's directory and environment.

The job runs as nobody, in the sandbox. An idmapped mount makes it the owner of its project's files, and only of those.
The other files of the machine stay read-only. A seccomp filter prevents set-user-ID files, which root would own.
"""

import os
import pwd
import stat
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from fofoca.gitignore import ancestry
from node.host.durable_file import closing_fd
from node.host.mounts import mount_calls
from node.host.mounts.host_files import PRIVATE_DIRECTORIES, READ_ONLY, WRITABLE, attach_tree
from node.host.mounts.idmap import idmap_error
from node.host.mounts.mount_calls import MountError

TEMPORARY = Path("/tmp")  # noqa: S108
ENVIRONMENT_VARIABLES = ("VIRTUAL_ENV", "CONDA_PREFIX")
_SYSTEM = ("bin", "boot", "etc", "lib", "lib32", "lib64", "sbin", "usr", "var")
_SCRATCH = ("/var/tmp", "/var/www", "/usr/src", "/usr/local/src")  # noqa: S108
_AGENT_CODE = (Path(__file__).resolve().parents[3], Path(sys.prefix).resolve(), Path(sys.base_prefix).resolve())

AttachAsOwner = Callable[[int, str, Path, int], None]
"""Mounts a directory's descriptor with these attributes, so that the job's user is the directory's owner."""


def is_protected(directory: Path) -> bool:
    """Return whether a job that could write to a directory would control the machine."""
    home = Path(pwd.getpwuid(0).pw_dir)
    is_hidden_in_home = directory == home or str(directory).startswith(f"{home}/.")
    is_system = directory.parts[1:2] in [(name,) for name in _SYSTEM]
    is_scratch = any(str(parent) in _SCRATCH for parent in directory.parents)
    is_top = directory in (*home.parents, Path("/home"), Path("/opt"), TEMPORARY, *_AGENT_CODE)
    return is_hidden_in_home or is_top or (is_system and not is_scratch)


def unavailable_reason(directory: Path) -> str:
    """Return why jobs cannot get a directory, or "". This call can block for a few milliseconds."""
    if TEMPORARY not in directory.parents and any(map(directory.is_relative_to, PRIVATE_DIRECTORIES)):
        return "each job has its own"
    try:
        return (
            "its file system has no idmapped mounts" if not is_protected(directory) and idmap_error(directory) else ""
        )
    except OSError, MountError:
        return "it cannot be opened"


def uses_temporary(paths: Sequence[str]) -> bool:
    return any(TEMPORARY in Path(path).parents for path in paths)


def attach(tree: Path, own_temporary: Path, paths: Sequence[str], attach_as_owner: AttachAsOwner) -> None:
    """Add a job's directory, which is the first path or "", and its environments to the host's files at `tree`.

    If `uses_temporary`, the job's own /tmp is mounted in the tree first. Raises MountError or OSError.
    """
    grants = {Path(path): READ_ONLY for path in paths[1:] if _is_environment(Path(path))}
    directory = Path(paths[0] or "/")
    candidates = (ancestry(directory)[0], directory)
    if project := next((path for path in candidates if not (is_protected(path) or unavailable_reason(path))), None):
        submounts = (Path(path) for path in mount_calls.mount_types() if project in Path(path).parents)
        grants = {path: mode for path, mode in grants.items() if not path.is_relative_to(project)}
        grants |= dict.fromkeys((project, *filter(Path.is_dir, submounts)), WRITABLE)
        grants |= {path: READ_ONLY for path in _AGENT_CODE if project in path.parents}
    if uses_temporary(paths):
        with _opened(own_temporary.resolve()) as source:
            mount_calls.attach(source, str(TEMPORARY), tree / TEMPORARY.name, WRITABLE)
    parents = {Path(pwd.getpwuid(0).pw_dir), *(parent for path in (directory, *grants) for parent in path.parents)}
    # Tools such as uv install interpreters below ~/.local/share.
    for path in sorted(parent / below for parent in parents for below in ("", ".local", ".local/share")):
        if path.resolve() == path and not any(path.is_relative_to(str(top)) for top in (*PRIVATE_DIRECTORIES, *grants)):
            _open_directory(tree / path.relative_to("/"))
    for path, attributes in sorted(grants.items()):
        target = tree / path.relative_to("/")
        if TEMPORARY in path.parents and grants.keys().isdisjoint(path.parents):
            for point in (path, *path.parents[:-2])[::-1]:
                (tree / point.relative_to("/")).mkdir(exist_ok=True)
                (tree / point.relative_to("/")).chmod(0o755)  # override the umask
        with _opened(path) as source, _opened(target.parent) as parent:
            attach_as_owner(source, str(path), Path(f"/proc/self/fd/{parent}", path.name), attributes)


def _is_environment(path: Path) -> bool:
    is_marked = (path / "pyvenv.cfg").exists() or (path / "conda-meta").exists()
    return is_marked and path.resolve() == path and not unavailable_reason(path)


@contextmanager
def _opened(path: Path) -> Iterator[int]:
    """Provide a directory's descriptor. Raises MountError if its path has a link, which another job may have made."""
    with closing_fd(os.open(path, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)) as descriptor:
        if os.readlink(f"/proc/self/fd/{descriptor}") != str(path):
            raise MountError(f"cannot share {path.name}: its path has become a symbolic link")
        yield descriptor


def _open_directory(path: Path) -> None:
    """Let everyone enter a private directory of the tree. Its entries keep their own permissions."""
    if not path.is_dir() or path.stat().st_mode & stat.S_IXOTH:
        return
    with _opened(path) as covered:
        entries = list(os.scandir(f"/proc/self/fd/{covered}"))
        mount_calls.mount("tmpfs", path, "mode=755")
        for entry in entries:
            if entry.is_symlink():
                os.symlink(os.readlink(entry.path), path / entry.name)
            elif entry.is_dir() or entry.is_file():
                (Path.mkdir if entry.is_dir() else Path.touch)(path / entry.name)
                with closing_fd(os.open(entry.path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)) as source:
                    attach_tree(source, entry.name, path / entry.name, READ_ONLY)
