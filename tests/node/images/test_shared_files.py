"""Images share identical files on disk and in transfers, without any change to their content or digests."""

import hashlib
import random
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from node.images import transfer
from node.images.errors import NoSpace
from node.images.exchange import ImageExchange
from node.images.names import ImageNames
from node.images.store import ImageStore
from node.store.store import Store
from tests.node.images.packing import entry, tar
from tests.node.shell import Wire

LIBRARY = random.Random(1).randbytes(300_000)


async def variant(version: bytes, library: bytes = LIBRARY, mode: int = 0o755) -> AsyncIterator[bytes]:
    yield tar(
        entry("app/version", version),
        entry("etc/crontab", b"@daily true"),
        entry("lib", kind=tarfile.DIRTYPE, mtime=7),
        entry("lib/a", library, mode=mode),
        entry("lib/b", kind=tarfile.LNKTYPE, linkname="lib/a"),
        entry("lib/small", b"text"),
        entry("lib/twin", b"text"),
    )


def inode(store: ImageStore, digest: str, path: str) -> int:
    return (store.rootfs(digest) / path).stat().st_ino


async def exported_digest(store: ImageStore, digest: str) -> str:
    return "sha256:" + hashlib.sha256(b"".join([chunk async for chunk in store.export(digest)])).hexdigest()


async def test_variant_shares_only_identical_files_and_survives_its_base(tmp_path: Path) -> None:
    store = await ImageStore.open(tmp_path)
    first, second = [(await store.import_tar(f"app:{tag}", variant(tag.encode()))).digest for tag in "12"]
    paths = ("app/version", "etc/crontab", "lib/a", "lib/b", "lib/small", "lib/twin")
    assert [path for path in paths if inode(store, first, path) == inode(store, second, path)] == [*paths[2:]]
    assert inode(store, second, "lib/small") != inode(store, second, "lib/twin")
    assert (store.rootfs(second) / "lib").stat().st_mtime == 7
    other_mode = (await store.import_tar("app:3", variant(b"1", mode=0o700))).digest
    assert inode(store, other_mode, "lib/a") != inode(store, first, "lib/a")
    await store.remove("app:1")
    assert await exported_digest(store, second) == second


async def test_sharing_can_be_turned_off(tmp_path: Path) -> None:
    store = await ImageStore.open(tmp_path, share_files=False)
    first, second = [(await store.import_tar(f"app:{tag}", variant(tag.encode()))).digest for tag in "12"]
    assert inode(store, first, "lib/a") != inode(store, second, "lib/a")


async def test_size_limit_counts_a_shared_file_once(tmp_path: Path) -> None:
    for version in "123":
        store = await ImageStore.open(tmp_path, disk_bytes_max=400_000)
        await store.import_tar(f"app:{version}", variant(version.encode()))
    for version in "12":
        await store.remove(f"app:{version}")
    assert store.stored_bytes == store.images()[0].size_bytes
    with pytest.raises(NoSpace):
        await store.import_tar("other", variant(b"1", LIBRARY[::-1]))


class MeasuredWire(Wire):
    transferred_bytes = 0

    async def post(
        self, address: str, body: bytes, timeout_s: float, answer_bytes_max: int, ticket: str | None = None
    ) -> tuple[int, bytes]:
        status, response = await super().post(address, body, timeout_s, answer_bytes_max, ticket)
        self.transferred_bytes += len(body) + len(response)
        return status, response


@pytest.mark.parametrize("holder_is_released", [False, True])
async def test_fetch_omits_the_files_that_the_receiver_has(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, holder_is_released: bool
) -> None:
    monkeypatch.setattr(transfer, "READ_BYTES_MAX", 20_001)
    monkeypatch.setattr(transfer, "FILES_PER_PAGE", 2)
    monkeypatch.setattr("node.images.exchange.CALL_TIMEOUT_S", 30.0)
    wire = MeasuredWire()
    holder, receiver = [
        ImageExchange(
            await ImageStore.open(tmp_path / name), ImageNames(Store(None, peers, others.copy)), peers, others.copy
        )
        for name, peers, others in (("n1", wire.join("n1"), ["n2"]), ("n2", wire.join("n2"), ["n1"]))
    ]
    for method in (transfer.FILES_METHOD, transfer.DELTA_METHOD) if holder_is_released else ():
        del wire.nodes["n1"]._methods[method.name]
    await receiver.store.import_tar("app:1", variant(b"1"))
    patched = LIBRARY[:100_000] + b"patch" + LIBRARY[100_005:]
    digest = (await holder.store.import_tar("app:2", variant(b"2", patched))).digest
    await receiver.ensure(digest)
    assert await exported_digest(receiver.store, digest) == digest
    assert (wire.transferred_bytes < 50_000) is not holder_is_released
