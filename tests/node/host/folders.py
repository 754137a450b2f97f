"""Import a local directory as an image, through the same code path as `fofoca image import`."""

from collections.abc import AsyncIterator
from pathlib import Path

import trio

from node.images import upload
from node.images.store import Image, ImageStore


async def import_folder(store: ImageStore, name: str, directory: Path) -> Image:
    async def tar() -> AsyncIterator[bytes]:
        pieces = upload.read(directory)
        while piece := await trio.to_thread.run_sync(next, pieces, b""):
            yield piece

    return await store.import_tar(name, tar())
