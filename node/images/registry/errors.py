"""Errors in communication with a registry. Every message names the registry."""

from node.images.errors import FetchInterrupted, ImageError


class RegistryRefused(ImageError):
    """A permanent failure: the image does not exist or access is denied. A retry will not help."""


class RegistryUnavailable(FetchInterrupted):
    """A temporary failure: the registry did not respond, or a retry may succeed."""
