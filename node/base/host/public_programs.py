"""Makes Fofoca's programs usable for every account of this host, also where only root can read the installation.

Owns the choice of an interpreter and of where it finds modules; copies them only where they can't be read in place.
"""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

from node.base.errors import NodeError
from node.base.host.slurm_commands import SLURM_COMMANDS

PACKAGES = ("cluster", "node", "scheduler", "sim")
DEPENDENCIES = ("click", "cryptography", "msgspec", "rich", "sortedcontainers")
"""By what users run; an agent needs more."""
PRIVATE_IN_JOBS = ("/tmp", "/run", "/dev/shm")  # noqa: S108
DISK_RESERVE_BYTES = 1 << 30
"""On a disk with less beside the copy, it is left for jobs."""
PROGRAMS_DIRECTORY = "bin"
"""Beside the socket for users."""
SLURM = "node.slurm.commands.program:main"
PROGRAMS = {"fofoca": "node.cli:main", **dict.fromkeys(SLURM_COMMANDS, SLURM)}
"""What an agent offers its host's users and their jobs, by name: MODULE:FUNCTION. Slurm's are those of
node/slurm/commands/program.py, which starts too often to import more than it needs."""
PRECOMPILED = {
    "node": ("", "base", "base/notation", "base/terminal", "slurm", "slurm/commands", "cli"),
    "scheduler": ("", "model"),
}
"""What the commands import that scripts call in loops."""
VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"


class PublicProgramsError(NodeError):
    """Nobody but root could run anything here."""


def write(directory: Path, library: Path, programs: Mapping[str, str] = PROGRAMS) -> None:
    """Write programs into a folder; `library`: where modules are copied to if need be. NoPublicPython, OSError."""
    for package, directories in PRECOMPILED.items():
        for each in directories:
            _compile(_package_directory(package) / each)
    python, search_path = public_python(), [str(path) for path in _module_directories()]
    if not all(is_public(path) and not _hidden_in_jobs(path) for path in _module_directories()):
        search_path = [str(_ensure_copy(library))]
    _make_public_directory(directory)
    for name, entry in programs.items():
        module, _, function = entry.partition(":")
        lines = (
            f"#!{python} -IS",
            "import gc, sys",
            "gc.set_threshold(100_000)",  # most have ended before it would be worth its time
            f"sys.path += {search_path!r}",
            f"from {module} import {function}",
        )
        temporary = directory / f".{name}.new"
        temporary.write_text("\n".join((*lines, f"sys.exit({function}())", "")))
        temporary.chmod(0o755)
        temporary.replace(directory / name)


def _compile(directory: Path) -> None:
    """For accounts that can't keep what they compile, and are to read what an agent did, which keeps its files to
    itself: else each call takes twice as long."""
    import compileall
    from contextlib import suppress

    compileall.compile_dir(directory, quiet=2, maxlevels=0)
    compiled = directory / "__pycache__"
    for path, mode in ((compiled, 0o755), *((each, 0o644) for each in compiled.glob("*.pyc"))):
        with suppress(OSError):  # another's, or another agent was faster
            path.chmod(mode)


def public_python() -> str:
    """Return an interpreter of this version that every account can run; NoPublicPython."""
    import shutil

    for python in (os.path.realpath(sys.executable), shutil.which(f"python{VERSION}", path=os.defpath)):
        if python and is_public(python) and _is_version(python):
            return python
    raise PublicProgramsError(
        f"Only root can run {os.path.realpath(sys.executable)}. Install python{VERSION} for all users of this host."
    )


def is_public(path: str | Path) -> bool:
    """Whether every account can read a file or folder, and pass all above it."""
    real = Path(path).resolve()
    try:
        return bool(real.stat().st_mode & stat.S_IROTH) and all(
            each.stat().st_mode & stat.S_IXOTH for each in real.parents
        )
    except OSError:
        return False


def _hidden_in_jobs(path: Path) -> bool:
    """Whether jobs on this host's own files have a folder of their own in its place."""
    return any(path.resolve().is_relative_to(private) for private in PRIVATE_IN_JOBS)


def _is_version(python: str) -> bool:
    """Extension modules are made for one version."""
    import subprocess

    if python == os.path.realpath(sys.executable):
        return True
    text = "import sys; print('%d.%d' % sys.version_info[:2])"
    result = subprocess.run([python, "-IS", "-c", text], capture_output=True, text=True, check=False)
    return result.stdout.strip() == VERSION


def _module_directories() -> list[Path]:
    """The folders that our modules, and those that they need, are in."""
    return list(dict.fromkeys(_package_directory(name).parent for name in ("node", "click")))


def _package_directory(module: str) -> Path:
    import importlib.util

    spec = importlib.util.find_spec(module)
    assert spec is not None
    assert spec.origin is not None, f"{module} is loaded from a file"
    return Path(spec.origin).parent


def _ensure_copy(library: Path) -> Path:
    """Return the copy of the modules as they are now, made if there is none.

    The one before it stays: programs that were started from it may have more to import.
    """
    import hashlib
    import shutil

    files = dict(_files_to_copy())
    sources = sorted((str(name), source.stat()) for name, source in files.items() if name.suffix != ".pyc")
    state = repr([(name, status.st_size, status.st_mtime_ns) for name, status in sources])
    copy = library / hashlib.sha256(state.encode()).hexdigest()[:16]
    if copy.is_dir():
        return copy
    _make_public_directory(library)
    for outdated in sorted(library.iterdir(), key=lambda each: each.stat().st_mtime_ns)[:-1]:
        shutil.rmtree(outdated)
    if shutil.disk_usage(library).free < sum(source.stat().st_size for source in files.values()) + DISK_RESERVE_BYTES:
        raise PublicProgramsError(f"Cannot copy Fofoca's modules to {library}: there is not enough free disk space.")
    temporary = library / f".{copy.name}.{os.getpid()}"
    try:
        for name, source in files.items():
            (temporary / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(source, temporary / name)
        for each in (temporary, *temporary.rglob("*")):
            each.chmod(0o755 if each.is_dir() else 0o644)
        temporary.replace(copy)
    except OSError:
        shutil.rmtree(temporary, ignore_errors=True)
        raise
    return copy


def _files_to_copy() -> Iterator[tuple[Path, Path]]:
    """Yield where each file belongs among the modules, and where it is; ours with what was compiled of them."""
    import importlib.metadata

    for name in PACKAGES:
        top = _package_directory(name)
        yield from ((each.relative_to(top.parent), each) for each in top.rglob("*") if each.is_file())
    for name in sorted({each for needed in DEPENDENCIES for each in _with_dependencies(needed)}):
        for file in importlib.metadata.files(name) or ():
            source = Path(str(file.locate()))
            if ".." not in file.parts and source.is_file():
                yield Path(file), source


def _with_dependencies(name: str, visited: frozenset[str] = frozenset()) -> Iterator[str]:
    """Yield a distribution and all that it needs, extras left out."""
    import importlib.metadata
    import re

    yield name
    for line in importlib.metadata.requires(name) or ():
        match = re.match(r"[A-Za-z0-9._-]+", line)
        if match is None or "extra ==" in line or match[0] in visited:
            continue
        try:
            importlib.metadata.version(match[0])
        except importlib.metadata.PackageNotFoundError:  # for another system or version
            continue
        yield from _with_dependencies(match[0], visited | {name})


def _make_public_directory(directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    directory.chmod(0o755)
