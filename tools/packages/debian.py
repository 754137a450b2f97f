"""Download and unpack Debian's pinned binary and source packages with apt, without changing the build host."""

import functools
import os
import re
from pathlib import Path

from tools.packages import pins
from tools.packages.common import LICENCES, BuildError, cached, copy, run, write
from tools.packages.pins import Pin

STABLE_BINARIES = ("busybox-static", "libselinux1", "libselinux1-dev", "musl", "musl-dev")
GO_PROGRAMS = {"caddy": "caddy", "etcd": "etcd-server", "restic": "restic"}
"""The package of each program."""
BINARY_GROUP = "debian"
SOURCE_GROUP = "debian-sources"


def library_group(package: str) -> str:
    """Return the group that pins one binary package for each library in a Go program, only for its notices."""
    return f"{package}-libraries"


def mirror() -> str:
    """Return the URL of a Debian mirror, which by default is the build host's."""
    url = os.environ.get("DEBIAN_MIRROR") or _mirror_of_host()
    return url.rstrip("/")


@functools.cache
def _mirror_of_host() -> str:
    urls = run("apt-get", "indextargets", "--no-release-info", "--format", "$(REPO_URI)").split()
    labelled = run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").split()
    candidates = labelled or [url for url in urls if url.endswith("/debian/")]
    if not candidates:
        raise BuildError("This host's apt uses no Debian mirror. Set DEBIAN_MIRROR to the URL of one.")
    return candidates[0]


def download(pin: Pin) -> Path:
    """Return the path of a pinned file, whose checksum has been verified."""
    name = Path(pin.path).name

    def fetch(directory: Path) -> None:
        url = f"{mirror()}/{pin.path}"
        try:
            run("/usr/lib/apt/apt-helper", "download-file", url, directory / name, f"SHA256:{pin.sha256}")
        except BuildError as error:
            raise BuildError(
                f"{error}\nCannot download the pinned {name}. Debian's mirrors drop a file when a newer version "
                "replaces it. Run `make package-pins` to use the current versions, or set DEBIAN_MIRROR to a snapshot "
                "of Debian's archive from the day on which packaging/pins.json last changed."
            ) from None

    return cached(name, [pin], fetch) / name


def unpacked(name: str, group: str = BINARY_GROUP) -> Path:
    """Return a directory with the files of a binary package."""
    (pin,) = pins.load(group, name)
    return cached(name, [pin], lambda directory: run("dpkg-deb", "--extract", download(pin), directory))


def unpack_source(name: str, directory: Path) -> None:
    """Unpack a source package into a new directory, and apply Debian's patches."""
    files = [download(pin) for pin in pins.load(SOURCE_GROUP, name)]
    (upstream,) = (path for path in files if path.stem.endswith(".orig.tar"))
    (changes,) = (path for path in files if path.stem.endswith(".debian.tar"))
    directory.mkdir()
    run("tar", "--extract", "--strip-components=1", "--file", upstream, cwd=directory)
    run("tar", "--extract", "--file", changes, cwd=directory)
    patches = directory / "debian/patches"
    for patch in re.findall(r"(?m)^[^#\s]+", (patches / "series").read_text()):
        run("patch", "--strip=1", "--input", patches / patch, cwd=directory)


def copy_licence(pin: Pin, copyright_file: Path, root: Path) -> None:
    """Add a package's version and copyright file to the tree at `root`, with the licences that the file refers to."""
    target = root / LICENCES / pin.name
    write(target / "VERSION", f"{pin.version} (Debian)\n")
    _copy_copyright(copyright_file, target / "copyright")


def copy_library_notices(package: str, root: Path) -> None:
    """Add the notices of the libraries that are linked into a Go program, which its own file does not cover."""
    group = library_group(package)
    target = root / LICENCES / package / "libraries"
    for pin in pins.load(group):
        documents = unpacked(pin.name, group) / "usr/share/doc" / pin.name
        _copy_copyright(documents / "copyright", target / pin.name)
        for notice in documents.glob("NOTICE*"):
            copy(notice, target / f"{pin.name}.{notice.name}")
    (program,) = pins.load(BINARY_GROUP, package)
    sources = run("dpkg-deb", "--field", download(program), "Static-Built-Using")
    write(target / "SOURCES", sources.replace(", ", "\n"))


def _copy_copyright(copyright_file: Path, target: Path) -> None:
    copy(copyright_file, target)
    for path in map(Path, re.findall(r"/usr/share/common-licenses/[\w.-]*\w", copyright_file.read_text())):
        copy(path, target.with_name(path.name))
