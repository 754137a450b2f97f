"""Errors that concern images. All messages are suitable for display to users."""

import errno

from node.base.errors import CallerError, DiskFull
from node.host.errors import HostError


class ImageError(HostError, CallerError):
    """A caller error, such as an image that does not exist, is in use or has an invalid name."""


class ImageInUse(ImageError):
    """The image cannot be removed while it is in use."""


class ArchiveError(ImageError):
    """The archive or directory was rejected and nothing was stored. The message names the offending entry."""


class NoSpace(ArchiveError, DiskFull):
    """The disk is full or the store has reached its size limit. Nothing was stored."""


def storage_error(failure: str, error: OSError) -> ArchiveError:
    """Convert an OSError into NoSpace or ArchiveError, with `failure` as the start of the message."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return NoSpace(f"{failure}: no space left on this node's disk.")
    return ArchiveError(f"{failure}: {error.strerror}.")


class ImageUnreachable(ImageError):
    """No reachable node has the image."""

    def __init__(self, image: str) -> None:
        super().__init__(f"Image {image} is not available on any reachable node.")
        self.image = image


class FetchInterrupted(ImageError):
    """The transfer from a peer was interrupted and can be resumed."""


class RegistryBusy(FetchInterrupted):
    """A registry or its token service is overloaded or limits its clients, and accepts no retry for `delay_s`."""

    def __init__(self, message: str, delay_s: float = 0.0) -> None:
        super().__init__(message)
        self.delay_s = delay_s
