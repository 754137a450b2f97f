"""Errors of the host layer. Every text is fit for a user's eyes."""

from __future__ import annotations

from node.base.errors import NodeError


class HostError(NodeError):
    """The root: the host lacks something or refuses it."""
