"""Install pinned versions of third-party Slurm clients, once per machine and executable by every account."""

import fcntl
import hashlib
import shutil
import subprocess
from pathlib import Path

PINNED = Path(__file__).parents[3] / "requirements/slurm-clients.txt"
CACHE = Path("/var/cache/fofoca-tests")
PYTHON = "/usr/bin/python3"
"""Some clients need libraries that have no build for the latest Python."""
NAME = "slurm-clients-"


def ensure_installed() -> Path:
    """Return the directory with the clients' commands. The first call installs them, which takes a minute."""
    digest = hashlib.sha256(PINNED.read_bytes() + str(Path(PYTHON).resolve()).encode()).hexdigest()[:12]
    directory = CACHE / f"{NAME}{digest}"
    CACHE.mkdir(mode=0o755, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "complete").exists():
            for former in CACHE.glob(f"{NAME}*"):
                shutil.rmtree(former)
            _install(directory)
            (directory / "complete").touch()
    return directory / "bin"


def _install(directory: Path) -> None:
    """Install with uv, which takes a sixth of pip's time. Fall back to pip if uv cannot find the packages."""
    _run(PYTHON, "-m", "venv", directory)
    venv_python = directory / "bin/python"
    _run(venv_python, "-m", "pip", "install", "--quiet", "uv")
    by_uv = [
        directory / "bin/uv",
        "pip",
        "install",
        "--quiet",
        "--compile-bytecode",
        "--python",
        venv_python,
        "-r",
        PINNED,
    ]
    if subprocess.run(by_uv, capture_output=True, check=False).returncode:
        _run(venv_python, "-m", "pip", "install", "--quiet", "-r", PINNED)


def _run(*words: str | Path) -> None:
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{words[0]}: {done.stderr}"
