"""Calls whose bytes a test chooses freely."""

from node.peers.method import BYTES, Method


def raw(name: str) -> Method[bytes, bytes]:
    return Method(name, BYTES, BYTES)
