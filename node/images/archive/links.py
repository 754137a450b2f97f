"""Resolve symlinks within a root file system as the kernel does in a container, never above the root."""

from collections.abc import Callable

LINKS_MAX = 40
"""The kernel's limit on the number of symlinks in one path."""


def resolve_symlinks(path: bytes, target_at: Callable[[bytes], bytes | None]) -> bytes | None:
    """Resolve all symlinks in `path`. Return b"" for the root, and None for a symlink loop.

    `target_at` receives a path whose parents are already resolved. It returns the target of the symlink at that path,
    or None if the path is not a symlink.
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
