"""Errors between a node and a registry. Every text names the registry."""

from __future__ import annotations

from node.containers.images.errors import FetchInterrupted, ImageError


class RegistryRefused(ImageError):
    """The registry has no such image, or not for us: trying again changes nothing."""


class RegistryUnavailable(FetchInterrupted):
    """No answer, or one that may be another later."""
