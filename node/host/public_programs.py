"""Install scripts for Fofoca's programs that every account on the host can run.

This works even if only root can read the installation. The module selects an interpreter and a module search path, and
copies either only if other accounts cannot read it in place.
"""

import os
import re
import stat
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
lazy import compileall
lazy import hashlib
lazy import shutil
lazy from importlib import metadata
lazy from importlib.util import find_spec

from fofoca.local_system import PRIVATE_DIRECTORIES
from node.base.errors import NodeError
from node.host.slurm_commands import SLURM_COMMANDS
lazy from node.host.interpreter_copy import copy_interpreter, link_or_copy

PACKAGES = ("cluster", "fofoca", "fofoca_cli", "node", "scheduler", "sim")
DEPENDENCIES = (
    *("chardet", "click", "cryptography", "msgpack", "msgspec"),
    *("psutil", "pyyaml", "rich", "sortedcontainers", "tomli-w"),
)
"""The distributions that the user-facing programs need. The agent needs more."""
DISK_RESERVE_BYTES = 1 << 30
"""The disk space that must remain free for jobs. The modules are not copied if less would remain."""
PROGRAMS_DIRECTORY = "bin"
"""The name of the scripts' directory, next to the users' socket."""
MODULES_DIRECTORY = "programs"
"""The name of the directory for the copied modules, in the agent's data directory."""
LAUNCHER_DIRECTORY = "launcher"
"""The name of the directory for the command server's client, beside the copies of the modules."""
INTERPRETERS_DIRECTORY = "python"
"""The name of the directory for copies of the interpreter, beside the copies of the modules."""
SLURM = "fofoca_cli.slurm.commands.program:main"
PROGRAMS = {"fofoca": "fofoca_cli:main", **dict.fromkeys(SLURM_COMMANDS, SLURM)}
"""The programs that an agent provides to the host's users and their jobs, as MODULE:FUNCTION by name.

The Slurm commands use fofoca_cli/slurm/commands/program.py, which imports very little because it starts so often.
"""
PRECOMPILED = {
    "fofoca": ("", "transport"),
    "fofoca_cli": (
        *("", "base", "base/terminal", "commands", "options", "support", "support/server"),
        *("slurm", "slurm/commands", "slurm/options", "slurm/output"),
    ),
    "node": ("", "base", "base/notation", "host"),
    "scheduler": ("", "model"),
}
"""The subpackages to precompile, because scripts call the commands that import them in loops."""
QUIET_INTERRUPT = """\
def report(kind, *details):
    if kind is not KeyboardInterrupt:
        sys.__excepthook__(kind, *details)
    elif sys.argv[0].rpartition("/")[2] == "fofoca" and not any(map(posix.isatty, range(3))):
        posix._exit(130)
sys.excepthook = report"""
"""Handles Ctrl-C during a script's imports. Python dies by the signal after this hook has returned.

All scripts need the same text before their import of `main`, because it identifies their command server.
"""
INTERPRETER_LINE_MAX = 255


class PublicProgramsError(NodeError):
    """The programs cannot be made available to accounts other than root."""


def write(
    directory: Path, library: Path, programs: Mapping[str, str] = PROGRAMS, launchers: Mapping[str, Path | None] = {}
) -> None:
    """Write the scripts to `directory`. The interpreter and the modules are copied to `library` if necessary.

    `launchers` has the path of the command server's client for each program that should start through it.
    Raises PublicProgramsError or OSError.
    """
    for package, directories in PRECOMPILED.items():
        for subdirectory in directories:
            _compile(_package_directory(package) / subdirectory)
    python = public_python(library)
    search_path = [str(path) for path in _module_directories()]
    if not all(map(is_usable_in_jobs, _module_directories())):
        search_path = [str(_ensure_copy(library))]
    make_public_directory(directory)
    for name, entry in programs.items():
        module, _, function = entry.partition(":")
        lines = (
            _interpreter_line(python, launchers.get(name)),
            "import gc, posix, sys",
            QUIET_INTERRUPT,
            "gc.set_threshold(500_000)",  # most commands exit before a collection pays off
            f"sys.path += {search_path!r}",
            f"from {module} import {function}",
        )
        temporary = directory / f".{name}.new"
        temporary.write_text("\n".join((*lines, f"sys.exit({function}())", "")))
        temporary.chmod(0o755)
        temporary.replace(directory / name)


def _interpreter_line(python: str, launcher: Path | None) -> str:
    line = f"#!{launcher} {python}"
    if launcher is not None and line.isascii() and len(line.split()) == 2 and len(line) <= INTERPRETER_LINE_MAX:
        return line
    return f"#!{python} -IS"


def _compile(directory: Path) -> None:
    """Compile a directory's modules and make the bytecode world-readable.

    Other accounts cannot write the bytecode cache, and the agent's umask would prevent them from reading it. Without
    the cache, each command takes twice as long.
    """
    compileall.compile_dir(directory, quiet=2, maxlevels=0)
    cache_directory = directory / "__pycache__"
    modes = {cache_directory: 0o755} | dict.fromkeys(cache_directory.glob("*.pyc"), 0o644)
    for path, mode in modes.items():
        with suppress(OSError):  # owned by another user, or another agent was faster
            path.chmod(mode)


def public_python(library: Path) -> str:
    """Return the path of this interpreter, or that of its copy in `library` if only the copy is public.

    uv and pyenv install root's interpreters below /root. Raises OSError.
    """
    python = os.path.realpath(sys.executable)
    if is_public(python):
        return python
    make_public_directory(library)
    if not is_public(library):
        return python
    copy = library.resolve() / INTERPRETERS_DIRECTORY / hashlib.sha256(sys.version.encode()).hexdigest()[:16]
    if not copy.is_dir():
        make_public_directory(copy.parent)
        with _new_directory(copy) as temporary:
            copy_interpreter(temporary)
    return str(copy / "bin/python3")


def is_public(path: str | Path) -> bool:
    """Return whether every account can read a path and traverse all of its parents."""
    real = Path(path).resolve()
    try:
        return bool(real.stat().st_mode & stat.S_IROTH) and all(
            parent.stat().st_mode & stat.S_IXOTH for parent in real.parents
        )
    except OSError:
        return False


def is_usable_in_jobs(path: Path) -> bool:
    """Return whether every account can read a path, both on the host and in jobs on its file system."""
    return is_public(path) and not _hidden_in_jobs(path)


def _hidden_in_jobs(path: Path) -> bool:
    """Return whether a private directory hides this path from jobs that run on the host's file system."""
    return any(path.resolve().is_relative_to(private) for private in PRIVATE_DIRECTORIES)


def _module_directories() -> list[Path]:
    """Return the directories that contain Fofoca's packages and their dependencies."""
    return list(dict.fromkeys(_package_directory(name).parent for name in ("node", "click")))


def _package_directory(module: str) -> Path:
    spec = find_spec(module)
    assert spec is not None
    assert spec.origin is not None, f"{module} is loaded from a file"
    return Path(spec.origin).parent


def _ensure_copy(library: Path) -> Path:
    """Return an up-to-date copy of the modules, creating it if necessary.

    The previous copy is kept, because programs that were started from it may still import modules.
    """
    files = dict(_files_to_copy())
    sources = sorted((str(name), source.stat()) for name, source in files.items() if name.suffix != ".pyc")
    state = repr([(name, status.st_size, status.st_mtime_ns) for name, status in sources])
    copy = library / hashlib.sha256(state.encode()).hexdigest()[:16]
    if copy.is_dir():
        return copy
    make_public_directory(library)
    others = (LAUNCHER_DIRECTORY, INTERPRETERS_DIRECTORY)
    copies = [path for path in library.iterdir() if path.is_dir() and path.name not in others]
    for outdated in sorted(copies, key=lambda path: path.stat().st_mtime_ns)[:-1]:
        shutil.rmtree(outdated)
    if shutil.disk_usage(library).free < sum(source.stat().st_size for source in files.values()) + DISK_RESERVE_BYTES:
        raise PublicProgramsError(f"Cannot copy Fofoca's modules to {library}: there is not enough free disk space.")
    with _new_directory(copy) as temporary:
        for name, source in files.items():
            (temporary / name).parent.mkdir(parents=True, exist_ok=True)
            link_or_copy(source, temporary / name)
    return copy


@contextmanager
def _new_directory(path: Path) -> Iterator[Path]:
    """Yield a path at which to create a directory. It becomes public and gets its name when it is complete."""
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        yield temporary
        for directory, _, _ in temporary.walk():
            directory.chmod(0o755)
        temporary.replace(path)
    except OSError:
        shutil.rmtree(temporary, ignore_errors=True)
        raise


def _files_to_copy() -> Iterator[tuple[Path, Path]]:
    """Yield (relative destination, source) for each file to copy. Fofoca's packages include their bytecode."""
    for name in PACKAGES:
        top = _package_directory(name)
        yield from ((path.relative_to(top.parent), path) for path in top.rglob("*") if path.is_file())
    for name in sorted({distribution for needed in DEPENDENCIES for distribution in _with_dependencies(needed)}):
        for file in metadata.files(name) or ():
            source = Path(str(file.locate()))
            if ".." not in file.parts and source.is_file():
                yield Path(file), source


def _with_dependencies(name: str, visited: frozenset[str] = frozenset()) -> Iterator[str]:
    """Yield a distribution and its transitive dependencies, excluding extras."""
    yield name
    for line in metadata.requires(name) or ():
        match = re.match(r"[A-Za-z0-9._-]+", line)
        if match is None or "extra ==" in line or match[0] in visited:
            continue
        try:
            metadata.version(match[0])
        except metadata.PackageNotFoundError:  # for another platform or version
            continue
        yield from _with_dependencies(match[0], visited | {name})


def make_public_directory(directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    directory.chmod(0o755)
