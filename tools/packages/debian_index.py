"""Find the current files of Debian's packages with apt, without changing the build host."""

import email
import re
import tempfile
from email.message import Message
from itertools import chain
from pathlib import Path

from tools.packages import debian
from tools.packages.common import BuildError, run, write
from tools.packages.pins import Pin

STABLE_SUITE = "trixie"
GO_SUITE = "sid"
"""Stable releases do not follow the Go programs' fixes. These builds need no library of their suite."""
ETCD_SERIES = "3.5."
"""Debian 12's clusters have data of etcd 3.4, which 3.6 cannot open."""
GLIBC_MAX = (2, 34)
"""The glibc of Enterprise Linux 9, the oldest supported system."""
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
BUILT_USING = re.compile(r"(\S+) \(= (\S+)\)")


class _Index:
    """A private copy of a suite's indexes, whose signatures apt has verified."""

    def __init__(self, suite: str, directory: Path) -> None:
        entry = f"[arch=amd64 signed-by={KEYRING}] {debian.mirror()} {suite} main\n"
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
        self._options = [f"--option={key}={value}" for key, value in settings.items()]
        run("apt-get", *self._options, "update", "--error-on=any")

    def binary(self, name: str) -> Message:
        return self._records("show", name)[0]

    def source(self, name: str) -> Message:
        return self._records("showsrc", name)[-1]

    def linked_sources(self, program: Message) -> list[Message]:
        """Return the source packages that are linked into a C program, in exactly the linked versions."""
        sources = []
        for name, version in BUILT_USING.findall(program["Built-Using"]):
            (source,) = (record for record in self._records("showsrc", name) if record["Version"] == version)
            sources.append(source)
        return sources

    def linked_libraries(self, program: Message) -> list[Message]:
        """Return the smallest binary package of each source package that a Go program was built from."""
        names = [name for name, _ in BUILT_USING.findall(program["Static-Built-Using"])]
        # Each call of apt-cache reads a whole index, so one call gets all names.
        sources = self._records("showsrc", "--only-source", *names)
        products = {source["Package"]: source["Binary"].replace(",", " ").split() for source in sources}
        binaries = self._records("show", "--no-all-versions", *chain.from_iterable(products.values()))
        binaries.sort(key=lambda record: int(record["Size"]))
        return [next(record for record in binaries if record["Package"] in products[name]) for name in names]

    def _records(self, *arguments: str) -> list[Message]:
        paragraphs = run("apt-cache", *self._options, *arguments).strip().split("\n\n")
        return [email.message_from_string(paragraph) for paragraph in paragraphs]


def resolve() -> dict[str, list[Pin]]:
    """Return pins for the current packages."""
    with tempfile.TemporaryDirectory() as scratch:
        stable = _Index(STABLE_SUITE, Path(scratch, STABLE_SUITE))
        binaries = {name: stable.binary(name) for name in debian.STABLE_BINARIES}
        # The static busybox contains glibc, so the LGPL requires that source too.
        sources = [*map(stable.source, ("busybox", "hwloc", "lxc")), *stable.linked_sources(binaries["busybox-static"])]
        groups = {debian.SOURCE_GROUP: _source_pins(sources)}
        unstable = _Index(GO_SUITE, Path(scratch, GO_SUITE))
        for package in debian.GO_PROGRAMS.values():
            binaries[package] = unstable.binary(package)
            check_supported(binaries[package])
            libraries = unstable.linked_libraries(binaries[package])
            groups[debian.library_group(package)] = [_binary_pin(record) for record in libraries]
    return {debian.BINARY_GROUP: [_binary_pin(record) for record in binaries.values()], **groups}


def check_supported(program: Message) -> None:
    """Raise BuildError if a program of the unstable suite would fail on a supported host."""
    description = f"Debian's {program['Package']} {program['Version']}"
    advice = "Set GO_SUITE in tools/packages/debian_index.py to an older suite, or DEBIAN_MIRROR to a snapshot."
    if program["Package"] == "etcd-server" and not program["Version"].startswith(ETCD_SERIES):
        raise BuildError(f"{description} cannot open the data of etcd 3.4. {advice}")
    glibc = re.search(r"libc6 \(>= (\d+)\.(\d+)", program.get("Depends", ""))
    if glibc and (int(glibc[1]), int(glibc[2])) > GLIBC_MAX:
        raise BuildError(f"{description} needs a newer glibc than Enterprise Linux 9 has. {advice}")


def _binary_pin(record: Message) -> Pin:
    return Pin(record["Package"], record["Version"], record["Filename"], record["SHA256"])


def _source_pins(sources: list[Message]) -> list[Pin]:
    return [
        Pin(source["Package"], source["Version"], f"{source['Directory']}/{name}", checksum)
        for source in sources
        for checksum, _, name in map(str.split, source["Checksums-Sha256"].strip().splitlines())
    ]
