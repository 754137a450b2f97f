"""Container specifications and leftover detection for tests of the LXC runtime."""

import os
from pathlib import Path

from node.containers.runtime.spec import ContainerSpec


def spec(image: Path, **changes: object) -> ContainerSpec:
    fields: dict[str, object] = {"name": "1.1.1", "argv": ("sleep", "600"), "rootfs": image, "user_base": 300_000}
    return ContainerSpec(**{**fields, **changes})  # type: ignore[arg-type]


def find_leftovers(root: Path, cgroup_root: str) -> list[str]:
    """Return the resources that a purged runtime has left on the host."""
    leftovers = [
        f"process {path}" for path in Path("/proc").glob("[0-9]*/cmdline") if os.fsencode(root) in content(path)
    ]
    leftovers += [f"group {path}" for path in Path("/sys/fs/cgroup").glob(f"*/{cgroup_root}*")]
    leftovers += [f"group {path}" for path in Path("/sys/fs/cgroup").glob(f"{cgroup_root}*")]
    leftovers += [f"mount {line}" for line in Path("/proc/self/mounts").read_text().splitlines() if str(root) in line]
    locks = Path("/run/lxc/lock") / str(root).lstrip("/")
    return leftovers + ([f"lock {locks}"] if locks.exists() else [])


def content(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""
