"""Follows links within a root file system as its container's kernel would: never above the root. Pure."""

from __future__ import annotations

from collections.abc import Callable

LINKS_MAX = 40
"""The kernel's own bound on links in one path."""


def follow(path: bytes, target_at: Callable[[bytes], bytes | None]) -> bytes | None:
    """Return what a path means once every link in it is followed, b"" for the root; None for links without an end.

    `target_at` returns the text of the link at a path that has no other link in it, None where there is no link.
    """
    at: list[bytes] = []
    ahead = path.split(b"/")[::-1]
    links = 0
    while ahead:
        part = ahead.pop()
        if part == b"..":
            del at[-1:]
        elif part not in (b"", b"."):
            at.append(part)
            target = target_at(b"/".join(at))
            if target is not None:
                links += 1
                at = [] if target.startswith(b"/") else at[:-1]
                ahead += target.split(b"/")[::-1]
        if links > LINKS_MAX:
            return None
    return b"/".join(at)
