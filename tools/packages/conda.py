"""Pin and install packages from conda-forge with micromamba."""

import json
import shutil
import tempfile
from pathlib import Path
from typing import Any

from tools.packages import pins
from tools.packages.common import CACHE, LICENCES, PREFIX, cached, run, write
from tools.packages.pins import Pin

PYTHON_VERSION = "3.15"
CHANNEL = "conda-forge"
ENVIRONMENTS = {
    "python": (f"python={PYTHON_VERSION}",),
    "pmix": ("libpmix=5",),
    # Later sysroots require x86-64-v2, which the default CPUs of many hypervisors lack.
    "toolchain": (
        "gcc_impl_linux-64=14",
        "sysroot_linux-64=2.28",
        "libcap",
        "libseccomp",
        "meson",
        "patchelf",
        "pkg-config",
        f"python={PYTHON_VERSION}",
    ),
    # The tests run the package on this glibc, which is AlmaLinux 9's.
    "el9": ("sysroot_linux-64=2.34",),
}


def resolve() -> dict[str, list[Pin]]:
    """Return pins for the newest packages of each environment."""
    groups = {}
    for name, specs in ENVIRONMENTS.items():
        options = ("--dry-run", "--name", name, "--override-channels", "--channel", CHANNEL)
        records = _micromamba("create", *options, *specs)["actions"]["LINK"]
        groups[name] = [
            Pin(record["name"], record["version"], f"{record['subdir']}/{record['fn']}", record["sha256"])
            for record in sorted(records, key=lambda record: record["name"])
        ]
    return groups


def environment(name: str) -> Path:
    """Return the directory of a pinned environment. Python and OpenPMIx are configured for their packaged path."""
    pinned = pins.load(name)
    options = ("--relocate-prefix", f"/{PREFIX}") if name in ("python", "pmix") else ()

    def install(directory: Path) -> None:
        channel_url = _micromamba("info")["channels"][0].rpartition("/")[0]
        lines = ["@EXPLICIT", *(f"{channel_url}/{pin.path}#{pin.sha256}" for pin in pinned)]
        directory.rmdir()
        with tempfile.TemporaryDirectory() as scratch:
            listing = write(Path(scratch, "explicit.txt"), "\n".join(lines))
            _micromamba("create", "--yes", "--no-pyc", "--prefix", directory, "--file", listing, *options)

    return cached(f"conda-{name}", [pinned, options], install)


def tool(name: str) -> Path:
    """Return the path of a program of the toolchain, such as gcc."""
    directory = environment("toolchain") / "bin"
    prefixed = directory / f"x86_64-conda-linux-gnu-{name}"
    return prefixed if prefixed.exists() else directory / name


def copy_licences(installed: Path, files: set[str], root: Path) -> None:
    """Add to the tree at `root` the licence and version of each package that owns one of an environment's `files`."""
    for path in installed.glob("conda-meta/*.json"):
        record = json.loads(path.read_text())
        if files.isdisjoint(record["files"]):
            continue
        target = root / LICENCES / record["name"]
        write(target / "VERSION", f"{record['version']} ({CHANNEL})\n")
        texts = Path(record["extracted_package_dir"], "info/licenses")
        if record["name"] != "libsqlite":  # SQLite is in the public domain.
            shutil.copytree(texts, target, dirs_exist_ok=True)


def _micromamba(*arguments: str | Path) -> Any:
    variables = {"MAMBA_ROOT_PREFIX": str(CACHE / "micromamba"), "CONDA_CHANNELS": CHANNEL}
    return json.loads(run("micromamba", *arguments, "--json", variables=variables) or "{}")
