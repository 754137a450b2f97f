"""Errors of the host layer. Their messages can be shown to users."""

from node.base.errors import NodeError


class HostError(NodeError):
    """The host lacks a feature or resource, or rejected an operation."""
