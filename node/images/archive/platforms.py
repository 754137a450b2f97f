"""Rank image platforms by how well they match this host.

Platforms use Go's names, as in the OCI image specification. An image serves the whole cluster, so the least demanding
compatible variant is preferred. An ARM host cannot run variants above its own version.
"""

from platform import machine as machine_name

import msgspec

# Maps the names used by kernels and distributions, which some tools write into images, to Go's names.
ARCHITECTURES = {
    "x86_64": "amd64",
    "aarch64": "arm64",
    "armv7l": "arm",
    "armv6l": "arm",
    "i686": "386",
    "i386": "386",
    "x86-64": "amd64",
    "armhf": "arm",
    "armel": "arm",
    "loongarch64": "loong64",
    "riscv64": "riscv64",
    "ppc64le": "ppc64le",
}
VARIANTS = {"armv7l": ("v7", "", "v6", "v5"), "armv6l": ("v6", "", "v5")}
VARIANT_PREFERENCE = ("", "v1", "v8", "v2", "v3", "v4")


class Platform(msgspec.Struct, frozen=True):
    """The platform that an image declares. Undeclared fields are empty."""

    architecture: str = ""
    os: str = ""
    variant: str = ""

    def __str__(self) -> str:
        return "/".join(filter(None, (self.os, self.architecture, self.variant)))


def host_platform() -> Platform:
    machine = machine_name()
    return Platform(ARCHITECTURES.get(machine, machine), "linux")


def rank(platform: Platform) -> int | None:
    """Return how well a platform matches this host: 0 for the best match, None if it is incompatible."""
    host = host_platform()
    machine = machine_name()
    architecture = platform.architecture.lower()
    go_architecture = ARCHITECTURES.get(architecture, architecture)
    if platform.os.lower() not in ("", host.os) or go_architecture not in ("", host.architecture):
        return None
    order = VARIANTS.get(machine, VARIANT_PREFERENCE)
    if platform.variant in order:
        return order.index(platform.variant)
    return None if machine in VARIANTS else len(order)
