"""Follows links within a root file system as its container's kernel would: never above the root. Pure."""

from __future__ import annotations

from collections.abc import Callable

LINKS_MAX = 40
"""The kernel's own bound on links in one path."""


def resolve_symlinks(path: bytes, target_at: Callable[[bytes], bytes | None]) -> bytes | None:
    """Return what a path means once every link in it is followed, b"" for the root; None for links without an end.

    `target_at` returns the text of the link at a path that has no other link in it, None where there is no link.
    """
    resolved: list[bytes] = []
    remaining = path.split(b"/")[::-1]
    links = 0
    while remaining:
        part = remaining.pop()
        if part == b"..":
            del resolved[-1:]
        elif part not in (b"", b"."):
            resolved.append(part)
            target = target_at(b"/".join(resolved))
            if target is not None:
                links += 1
                resolved = [] if target.startswith(b"/") else resolved[:-1]
                remaining += target.split(b"/")[::-1]
        if links > LINKS_MAX:
            return None
    return b"/".join(resolved)
