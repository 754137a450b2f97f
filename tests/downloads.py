"""Build and cache the images and programs that long tests need and that apt cannot install on the host.

`make test-release` runs this module before pytest, because a lab has no outside network. It uses only the standard
library, so it also runs without the virtual environment.
"""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from fofoca.functions.payload import PYTHON_VERSION

CACHE = Path(os.environ.get("FOFOCA_TEST_DOWNLOADS") or Path.home() / ".cache/fofoca/downloads")
IMAGE_GUIDE = Path(__file__).parents[1] / "docs/guides/images.md"


@dataclass(frozen=True)
class Download:
    """A cached file. It is built again whenever its command changes."""

    name: str
    tool: str
    """The program that must be installed to build the file."""
    command: tuple[str, ...]
    """The command, which runs in an empty directory."""
    result: str
    """The path of the file in that directory."""

    @property
    def path(self) -> Path:
        digest = hashlib.sha256(repr(self.command).encode()).hexdigest()[:12]
        return CACHE / f"{digest}-{self.name}"

    @property
    def skip_reason(self) -> str:
        return f"{self.name} is missing; `make host-for-tests` builds it as root with {self.tool}"

    def build(self) -> None:
        """Build the file unless it is cached. Raises CalledProcessError if the command fails."""
        if self.path.exists():
            return
        if os.geteuid() != 0 or shutil.which(self.tool) is None:
            print(f"note: the tests that use {self.name} will be skipped, because it needs root and {self.tool}")
            return
        print(f"building {self.path}", flush=True)
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as directory:
            subprocess.run(self.command, cwd=directory, capture_output=True, text=True, check=True)
            Path(directory, self.result).rename(self.path)


def debian_image(name: str, suite: str, packages: str) -> Download:
    """Describe the root file system that `fofoca image build --suite SUITE --include PACKAGES` creates."""
    # The namespace removes mmdebstrap's mounts even if it is killed.
    private = ("unshare", "--mount", "--propagation=private")
    options = ("--variant=minbase", "--dpkgopt=force-unsafe-io", f"--include={packages}")
    return Download(name, "mmdebstrap", (*private, "mmdebstrap", *options, suite, name), name)


def conda_image(name: str, packages: str) -> Download:
    """Describe a minimal Debian image with packages from conda-forge in /usr/local."""
    script = (
        "unshare --mount --propagation=private mmdebstrap --variant=essential bookworm root && rm -r root/usr/local"
        " && micromamba create --yes --root-prefix=./cache --prefix=./root/usr/local --relocate-prefix=/usr/local"
        f" --channel=conda-forge {packages} && tar --create --file {name} --directory root ."
    )
    return Download(name, "micromamba", ("sh", "-c", script), name)


def conda_program(name: str, package: str) -> Download:
    """Describe a program from conda-forge that needs no other file of its package."""
    options = ("--yes", "--root-prefix=./cache", "--prefix=./environment", "--channel=conda-forge")
    return Download(name, "micromamba", ("micromamba", "create", *options, package), f"environment/bin/{name}")


def documented_builder() -> Download:
    command = re.search(r"(?m)^fofoca image build buildah --suite (\S+) --include (\S+)$", IMAGE_GUIDE.read_text())
    assert command, f"{IMAGE_GUIDE} lacks the command that creates the builder"
    return debian_image("buildah.tar", *command.groups())


BUILDER = documented_builder()
POSTGRES = debian_image("postgres.tar", "bookworm", "postgresql-15,busybox")
REDIS = debian_image("redis.tar", "bookworm", "redis-server,python3")
DOKUWIKI = debian_image("dokuwiki.tar", "bookworm", "php-cli,dokuwiki")
SEAWEEDFS = conda_program("weed", "seaweedfs=4.18")
RECENT_CADDY = conda_program("caddy", "caddy=2.11.2")
PYTORCH = conda_image("pytorch.tar", "python=3.14 pytorch-cpu")  # conda-forge has no build for 3.15.
PYTHON_IMAGE = conda_image("python.tar", f"python={PYTHON_VERSION} uv")
WINDOWS_PYTHON = Download(
    "windows-python",
    "micromamba",
    ("env", "CONDA_OVERRIDE_WIN=10", "micromamba", "create", "--yes", "--root-prefix=./cache", "--prefix=./python",
     "--platform=win-64", "--channel=conda-forge", "--always-copy", f"python={PYTHON_VERSION}"),
    "python",
)  # fmt: skip
ALL = (BUILDER, POSTGRES, REDIS, SEAWEEDFS, RECENT_CADDY, PYTORCH, PYTHON_IMAGE)

if __name__ == "__main__":
    try:
        with ThreadPoolExecutor() as threads:
            list(threads.map(Download.build, ALL))
    except subprocess.CalledProcessError as error:
        sys.exit(f"{error.stdout[-4000:]}{error.stderr[-4000:]}{error}")
    try:
        WINDOWS_PYTHON.build()
    except subprocess.CalledProcessError:
        print("note: cannot get Python for Windows from conda-forge, so its tests need FOFOCA_TEST_WINDOWS_PYTHON")
