"""Imports a folder of this host as an image, by the way that `fofoca image import` takes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import trio

from node.containers.images import upload
from node.containers.images.store import Image, ImageStore


async def import_folder(store: ImageStore, name: str, directory: Path) -> Image:
    async def tar() -> AsyncIterator[bytes]:
        pieces = upload.read(directory)
        while piece := await trio.to_thread.run_sync(next, pieces, b""):
            yield piece

    return await store.import_tar(name, tar())
