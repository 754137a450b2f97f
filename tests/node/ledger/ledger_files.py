"""Read and damage ledger files."""

from pathlib import Path

from node.ledger.protocol import Content
from node.ledger.sqlite.ledger import SqliteLedger


async def content_of(path: Path, *, used: bool = False) -> Content:
    ledger = await SqliteLedger.open(path, used=used)
    try:
        return await ledger.load()
    finally:
        await ledger.close()


def overwrite(path: Path, offset: int, data: bytes = b"\x55" * 8) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)
