"""Build Fofoca's packages, and print their paths."""

import argparse
import fcntl
import os
import platform
import shutil
import sys
from pathlib import Path

from tools.packages import conda, debian, debian_index, pins, tree
from tools.packages.common import CACHE, CHECKOUT, BuildError, prune_cache, remove
from tools.packages.formats import FORMATS


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tools.packages", description=__doc__)
    parser.add_argument("--format", action="append", choices=FORMATS, help="a format to build (default: all)")
    parser.add_argument("--output", type=Path, default=CHECKOUT / "dist", help="the directory (default: dist)")
    parser.add_argument("--fast", action="store_true", help="compress less")
    parser.add_argument("--update-pins", action="store_true", help="pin the newest inputs instead of building")
    options = parser.parse_args()
    os.umask(0o022)
    os.environ.pop("PYTHONPATH", None)
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if options.update_pins:
            pins.save(conda.resolve() | debian_index.resolve())
        else:
            _build(options.format or list(FORMATS), options.output, options.fast)


def _check_build_host() -> None:
    if platform.machine() != "x86_64":
        raise BuildError(
            f"They are for x86_64, but this host is {platform.machine()}. "
            "Install from a source checkout instead, as docs/operations/install.md describes."
        )
    for program in ("micromamba", "patch", "xz"):
        if shutil.which(program) is None:
            raise BuildError(f"Bundling Python and the other programs requires {program}, which is not installed.")
    debian.mirror()


def _build(formats: list[str], output: Path, is_fast: bool) -> None:
    _check_build_host()
    if "rpm" in formats and shutil.which("rpmbuild") is None:
        raise BuildError("The .rpm requires rpmbuild. Run `apt-get install rpm`, or choose other formats.")
    output.mkdir(parents=True, exist_ok=True)
    work = CACHE / "work"  # Hard links require the cache's file system.
    remove(work)
    files = tree.assemble(work / "tree")
    for name in dict.fromkeys(formats):
        package = FORMATS[name](files, work / name, is_fast)
        print(shutil.move(package, output / package.name), flush=True)
    remove(work)
    prune_cache()


if __name__ == "__main__":
    try:
        main()
    except (BuildError, PermissionError) as failure:
        sys.exit(f"Cannot build the packages. {failure}")
