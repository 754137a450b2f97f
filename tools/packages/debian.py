"""Pin and download Debian's binary and source packages with apt, without changing the build host."""

from __future__ import annotations

import email
import os
import re
import tempfile
from email.message import Message
from itertools import chain
from pathlib import Path

from tools.packages import pins
from tools.packages.common import LICENCES, BuildError, cached, copy, run, write
from tools.packages.pins import Pin

SUITE = "trixie"
"""This release has etcd 3.5. Debian 12's clusters have data of etcd 3.4, which 3.6 cannot open."""
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
BINARIES = ("busybox-static", "etcd-server", "libselinux1", "libselinux1-dev", "musl", "musl-dev")
BUILT_USING = re.compile(r"(\S+) \(= (\S+)\)")
BINARY_GROUP = "debian"
SOURCE_GROUP = "debian-sources"
ETCD_LIBRARY_GROUP = "etcd-libraries"
"""One binary package for each Go library in etcd. The build uses only their copyright files."""


def mirror() -> str:
    """Return the URL of a Debian mirror, which by default is the build host's."""
    if url := os.environ.get("DEBIAN_MIRROR"):
        return url.rstrip("/")
    urls = run("apt-get", "indextargets", "--no-release-info", "--format", "$(REPO_URI)").split()
    labelled = run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").split()
    candidates = labelled or [url for url in urls if url.endswith("/debian/")]
    if not candidates:
        raise BuildError("This host's apt uses no Debian mirror. Set DEBIAN_MIRROR to the URL of one.")
    return candidates[0].rstrip("/")


def download(pin: Pin) -> Path:
    """Return the path of a pinned file, whose checksum has been verified."""
    name = Path(pin.path).name

    def fetch(directory: Path) -> None:
        url = f"{mirror()}/{pin.path}"
        try:
            run("/usr/lib/apt/apt-helper", "download-file", url, directory / name, f"SHA256:{pin.sha256}")
        except BuildError as error:
            raise BuildError(
                f"{error}\nCannot download the pinned {name}. Debian's mirrors drop a file when a point release "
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


def copy_etcd_library_licences(root: Path) -> None:
    """Add the copyright files of the libraries that are linked into etcd, which its own file does not cover."""
    for pin in pins.load(ETCD_LIBRARY_GROUP):
        copyright_file = unpacked(pin.name, ETCD_LIBRARY_GROUP) / "usr/share/doc" / pin.name / "copyright"
        _copy_copyright(copyright_file, root / LICENCES / "etcd-server/libraries" / pin.name)


def _copy_copyright(copyright_file: Path, target: Path) -> None:
    copy(copyright_file, target)
    for path in map(Path, re.findall(r"/usr/share/common-licenses/[\w.-]*\w", copyright_file.read_text())):
        copy(path, target.with_name(path.name))


def resolve() -> dict[str, list[Pin]]:
    """Return pins for the current packages, from indexes whose signatures apt has verified."""
    with tempfile.TemporaryDirectory() as scratch:
        options = _update_private_indexes(Path(scratch))
        binaries = {name: _records(options, "show", name)[0] for name in BINARIES}
        sources = [_records(options, "showsrc", name)[-1] for name in ("busybox", "lxc")]
        # The static busybox contains glibc, so the LGPL requires the source of exactly that version.
        for name, version in BUILT_USING.findall(binaries["busybox-static"]["Built-Using"]):
            (source,) = (record for record in _records(options, "showsrc", name) if record["Version"] == version)
            sources.append(source)
        libraries = _linked_libraries(options, binaries["etcd-server"])
    return {
        BINARY_GROUP: [_binary_pin(record) for record in binaries.values()],
        ETCD_LIBRARY_GROUP: [_binary_pin(record) for record in libraries],
        SOURCE_GROUP: [
            Pin(source["Package"], source["Version"], f"{source['Directory']}/{name}", checksum)
            for source in sources
            for checksum, _, name in map(str.split, source["Checksums-Sha256"].strip().splitlines())
        ],
    }


def _binary_pin(record: Message) -> Pin:
    return Pin(record["Package"], record["Version"], record["Filename"], record["SHA256"])


def _linked_libraries(options: list[str], program: Message) -> list[Message]:
    """Return the smallest binary package of each source package that a Go program was built from."""
    names = [name for name, _ in BUILT_USING.findall(program["Static-Built-Using"])]
    # Each call of apt-cache reads a whole index, so one call gets all names.
    sources = _records(options, "showsrc", "--only-source", *names)
    products = {source["Package"]: source["Binary"].replace(",", " ").split() for source in sources}
    binaries = _records(options, "show", *chain.from_iterable(products.values()))
    binaries.sort(key=lambda record: int(record["Size"]))
    return [next(record for record in binaries if record["Package"] in products[name]) for name in names]


def _update_private_indexes(directory: Path) -> list[str]:
    """Download the suite's indexes into a directory, and return the options with which apt uses them."""
    entry = f"[arch=amd64 signed-by={KEYRING}] {mirror()} {SUITE} main\n"
    (directory / "lists/partial").mkdir(parents=True)
    settings = {
        "Dir::Etc::SourceList": write(directory / "sources.list", f"deb {entry}deb-src {entry}"),
        "Dir::Etc::SourceParts": "-",
        "Dir::State::Lists": directory / "lists",
        "Dir::State::Status": write(directory / "status", ""),
        "Dir::Cache": directory,
        "Dir::Cache::PkgCache": "packages.bin",
        "Acquire::Languages": "none",
    }
    options = [f"--option={key}={value}" for key, value in settings.items()]
    run("apt-get", *options, "update", "--error-on=any")
    return options


def _records(options: list[str], *arguments: str) -> list[Message]:
    paragraphs = run("apt-cache", *options, *arguments).strip().split("\n\n")
    return [email.message_from_string(paragraph) for paragraph in paragraphs]
