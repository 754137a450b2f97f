"""Run released commits, with their code from the git history and this environment's interpreter."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

COMMITS = (
    "cec102db046875f48c942790791ae3225171ff80",
    "c555c3f4b73d4ba602bae843605ef66643f644cd",
    "496f1687d35733768e19d14aa077a19621dc0477",
    "cf70c6cb7ef159488d1454678ed72a217b314745",
    "2ca7c2ca1592876105bc47048a681b51d7dada39",
    "ca3f6de24e7e056bdaa1f485e8fad878595db63f",
    "a346c97ea3bf21f7d9e6dabeeebdf2c71d3b0336",
    "f9d69a104e642cf2bb277e3aa2c16b59e29b485d",
    "6a51c106c39aedea0ce87233c6aba513c1fc018d",
    "a04affa2dea69a8d223c7f86ff5a5b5ac8b6ecaa",
)
"""The released commits, oldest first. The release notes list them too."""
PREVIOUS = COMMITS[-1]
"""The only release that can run beside the current code."""
PACKAGES = ("cluster", "node", "scheduler", "sim")
REPOSITORY = Path(__file__).parents[2]
NEGATIVE_INFINITY = """
import resource as _resource

def _signed(call):
    return lambda *arguments: tuple(-1 if limit >> 63 else limit for limit in call(*arguments))

_resource.RLIM_INFINITY = -1
_resource.getrlimit, _resource.prlimit = _signed(_resource.getrlimit), _signed(_resource.prlimit)
"""
ENTRY_POINT = "from node.cli import main\n"
"""The `_fofoca_main.py` of a release without one. This environment's `fofoca` script imports it."""
NEWER_SYSCALLS = """
import os as _os, signal as _signal
from node import _pidfds

def _spawn(path, words, environment, *, setsid=False, _plain=_os.posix_spawn, **options):
    if setsid:
        path, words = "/usr/bin/setsid", ["setsid", *words]
    return _plain(path, words, environment, **options)

_os.posix_spawn = _spawn
_os.pidfd_open = lambda pid, flags=0: _pidfds.open_pidfd(pid)
_signal.pidfd_send_signal = _pidfds.send_signal
"""


def git(*words: str) -> bytes:
    """Return the output of a git command in this repository. Raises CalledProcessError."""
    return subprocess.check_output(["git", "-C", str(REPOSITORY), *words])


def export(directory: Path, commit: str = PREVIOUS) -> str:
    """Write a commit's packages into a directory. Return an error message, or "" on success."""
    packages = list(PACKAGES)
    if commit not in COMMITS[:3]:
        packages.append("fofoca")
    if commit not in COMMITS[:5]:
        packages.append("_fofoca_main.py")
    try:
        archive = subprocess.run(
            ["git", "-C", str(REPOSITORY), "archive", commit, *packages], capture_output=True, timeout=60, check=False
        )
    except OSError as error:
        return f"no git: {error.strerror}"
    if archive.returncode != 0:
        return f"the released commit is not in this clone: {archive.stderr.decode().strip()}"
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    if commit in COMMITS[:5]:
        (directory / "_fofoca_main.py").write_text(ENTRY_POINT)
    _adapt_to_interpreter(directory / "node", commit)
    return ""


def _adapt_to_interpreter(package: Path, commit: str) -> None:
    """Let a release's agent run on a Python that it did not support."""
    with open(package / "__init__.py", "a") as file:
        file.write(NEGATIVE_INFINITY)
        if commit == COMMITS[0] and not hasattr(os, "pidfd_open"):  # conda's builds target an older C library.
            shutil.copy(REPOSITORY / "node/host/pidfds.py", package / "_pidfds.py")
            file.write(NEWER_SYSCALLS)


def build_programs(code: Path) -> None:
    """Compile a release's C programs as its installation does. Otherwise, every new agent would compile them."""
    for module in ("node.runtime.programs", "node.containers.runtime.programs"):
        if (code / f"{module.replace('.', '/')}.py").exists():
            subprocess.run([sys.executable, "-m", module], env={**os.environ, **environment(code)}, check=True)


def reservation(code: Path) -> dict[str, dict[str, Any]]:
    """Return the setting for a future reservation that delays no job in this release.

    The first release starts no job without a time limit on a reserved node, and the third refuses unknown nodes.
    """
    node = "n9" if code.name in COMMITS[:2] else "n1"
    return {"reservation/evening": {"nodes": [node], "start_unix_s": 4e9, "end_unix_s": 4.1e9, "users": ["ana"]}}


def command_module(code: Path) -> str:
    """Return the module that `python -m` runs as the `fofoca` command of this code."""
    return "node.cli" if (code / "node/cli/__main__.py").exists() else "fofoca_cli"


def environment(code: Path) -> dict[str, str]:
    """Return the environment that makes Python import from `code` instead of the working directory, and cache the
    bytecode.
    """
    return {"PYTHONPATH": str(code), "PYTHONSAFEPATH": "1", "PYTHONDONTWRITEBYTECODE": ""}
