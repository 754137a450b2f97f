"""Tests that image digests are stable across releases.

The first release (commit cec102d) computed the expected digests.
"""

import tarfile
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from node.images.store import ImageStore
from tests.node.images.packing import Layout, docker_archive, entry, tar

DIR = tarfile.DIRTYPE
LINK = tarfile.SYMTYPE
HARD = tarfile.LNKTYPE
CHAR = tarfile.CHRTYPE
CAPABILITY = "\x01\x00\x00\x02\x00\x04\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00"
ROOT = [
    entry("./", kind=DIR),
    entry("./bin", kind=DIR, mode=0o755, mtime=1_600_000_000),
    entry("./bin/su", b"root", mode=0o4755, mtime=1_600_000_001),
    entry("./bin/ping", b"ping", pax_headers={"SCHILY.xattr.security.capability": CAPABILITY}),
    entry("./bin/sh", kind=LINK, linkname="su"),
    entry("./bin/login", kind=HARD, linkname="./bin/su"),
    entry("./dev/null", kind=CHAR, mode=0o666, devmajor=1, devminor=3),
    entry("./etc/resolv.conf", kind=LINK, linkname="../run/resolv.conf"),
    entry("./etc/hosts", b"127.0.0.1 localhost\n", mode=0o644),
    entry("./home/ana", kind=DIR, mode=0o700, uid=1000, gid=1000),
    entry("./home/ana/caf\udce9", b"x", uid=1000, gid=100, mtime=-5),
    entry("./srv/" + "long/" * 30 + "name", b"y" * 700, uid=40_000_000, gid=3_000_000),
    entry("./tmp", kind=DIR, mode=0o1777),
    entry("./tmp/left", b"behind"),
]
UPPER = [
    entry("bin/.wh.ping"),
    entry("home/ana/.wh..wh..opq"),
    entry("home/ana/app", b"#!/bin/sh\n", uid=1000),
    entry("opt/su", kind=HARD, linkname="bin/su"),
]
RUN = {
    "Entrypoint": ["/bin/sh", "-c"],
    "Cmd": ["exec \u00fc"],
    "Env": ["PATH=/bin", "A=1=2", "A=last"],
    "User": "ana:100",
    "WorkingDir": "/home/ana",
    "StopSignal": "SIGQUIT",
    "ExposedPorts": {"80/tcp": {}},
}

DIGESTS: dict[str, tuple[Callable[[], bytes], str]] = {
    "a root file system": (
        lambda: tar(*ROOT),
        "sha256:4b17bfad2aafd16df6c346dc8182ee9b8a3c72b2564b09ba7916f620aa40b1d3",
    ),
    "one without mount points": (
        lambda: tar(entry("app", b"static")),
        "sha256:b7e20a638f123ef0098292493ae52e491e9afdb43901bd9c2aebfeb0f1c2625f",
    ),
    "what docker save writes": (
        lambda: docker_archive([tar(*ROOT), tar(*UPPER)], **RUN),
        "sha256:045000cc19d94add5bace132e82ee4feb1162f365fc80331f103a77f019ec17a",
    ),
    "an OCI layout that says nothing of how it is run": (
        lambda: Layout([tar(*ROOT), tar(*UPPER)]).pack(),
        "sha256:8e33d19358a112a0f510c5751ccaed284e5f981390c004f2a58145872610e900",
    ),
}


@pytest.mark.parametrize("kind", DIGESTS)
async def test_image_digests_match_first_release(tmp_path: Path, kind: str) -> None:
    make, expected = DIGESTS[kind]
    store = await ImageStore.open(tmp_path / "images")

    async def archive() -> AsyncIterator[bytes]:
        yield make()

    assert (await store.import_tar("app", archive())).digest == expected
