"""Errors about images. Every text is fit for a user's eyes."""

from __future__ import annotations

import errno

from node.base.errors import CallerError, DiskFull
from node.base.host.errors import HostError


class ImageError(HostError, CallerError):
    """The caller's fault: an image that does not exist, is in use, or has an impossible name."""


class ImageInUse(ImageError):
    """The image cannot be removed now."""


class ArchiveError(ImageError):
    """The archive or directory is refused whole; names the entry and what would be right. Nothing was stored."""


class NoSpace(ArchiveError, DiskFull):
    """The disk is full, or the store has no room by its bound. Nothing was stored."""


def storage_error(failure: str, error: OSError) -> ArchiveError:
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return NoSpace(f"{failure}: no space left on this node's disk.")
    return ArchiveError(f"{failure}: {error.strerror}.")


class ImageUnreachable(ImageError):
    """No node that can be asked at the moment has the image."""

    def __init__(self, image: str) -> None:
        super().__init__(f"Image {image} is not available on any reachable node.")
        self.image = image


class FetchInterrupted(ImageError):
    """The peer's fault: the transfer broke and may be resumed."""
