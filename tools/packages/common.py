"""Paths, subprocesses and the cache that all steps of the build use."""

import hashlib
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
PACKAGING = CHECKOUT / "packaging"
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "fofoca-packages"
PREFIX = "usr/lib/fofoca"
DOCUMENTATION = "usr/share/doc/fofoca"
LICENCES = "usr/share/licenses/fofoca"
UNUSED_S_MAX = 30 * 86_400
OUTPUT_CHARACTERS_MAX = 4_000


class BuildError(Exception):
    """The build cannot continue. The message is for the person who started it."""


def run(*command: str | Path, cwd: Path = CHECKOUT, variables: Mapping[str, str] | None = None) -> str:
    """Run a command with additional environment variables, and return its output. Raises BuildError."""
    environment = {**os.environ, **(variables or {})}
    try:
        result = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        raise BuildError(f"The build needs the program {command[0]}. Install it, and try again.") from None
    if result.returncode:
        output = (result.stdout + result.stderr)[-OUTPUT_CHARACTERS_MAX:]
        raise BuildError(f"{shlex.join(map(str, command))} exited with code {result.returncode}:\n{output}")
    return result.stdout


def cached(name: str, inputs: Iterable[object], build: Callable[[Path], object]) -> Path:
    """Return a directory that `build` has filled, now or in an earlier run with the same inputs.

    An input that is a file counts with its content. Any other input counts with its `repr`.
    """
    digest = hashlib.sha256()
    for source in inputs:
        digest.update(source.read_bytes() if isinstance(source, Path) and source.is_file() else repr(source).encode())
    directory = CACHE / f"{name}-{digest.hexdigest()[:12]}"
    stamp = Path(f"{directory}.complete")
    if not (stamp.exists() and directory.exists()):
        print(f"Preparing {name}", file=sys.stderr)
        stamp.unlink(missing_ok=True)
        remove(directory)
        directory.mkdir(parents=True)
        build(directory)
    stamp.touch()
    return directory


def prune_cache() -> None:
    """Delete the cached directories that no recent build has used."""
    for stamp in CACHE.glob("*.complete"):
        if stamp.stat().st_mtime < time.time() - UNUSED_S_MAX:
            stamp.unlink()
            remove(stamp.with_suffix(""))


def remove(directory: Path) -> None:
    if directory.exists():
        shutil.rmtree(directory)


def write(path: Path, content: str | bytes, mode: int = 0o644) -> Path:
    """Create a file and its parent directories, and return its path."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)  # It may be a hard link into the cache.
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    path.chmod(mode)
    return path


def copy(source: Path, target: Path, mode: int = 0o644) -> Path:
    return write(target, source.read_bytes(), mode)


def link_tree(source: Path, target: Path) -> None:
    """Add the files of `source` to `target` as hard links."""
    shutil.copytree(source, target, symlinks=True, copy_function=os.link, dirs_exist_ok=True)
