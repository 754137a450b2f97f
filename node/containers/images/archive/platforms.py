"""Chooses the platform of an image that runs best on this machine. Pure, except for asking the machine's kind.

Names are Go's, as the image specification has them. An image serves the whole cluster, so of several variants that
would do the least demanding one is best; an ARM machine runs nothing above its own version.
"""

from __future__ import annotations

import os

import msgspec

# By the names that kernels and distributions have, which some tools write into images.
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
    """What an image says it is for; empty where it says nothing."""

    architecture: str = ""
    os: str = ""
    variant: str = ""

    def __str__(self) -> str:
        return "/".join(filter(None, (self.os, self.architecture, self.variant)))


def host_platform() -> Platform:
    machine = os.uname().machine
    return Platform(ARCHITECTURES.get(machine, machine), "linux")


def rank(platform: Platform) -> int | None:
    """Return how well an image for a platform runs here, 0 for best, None for not at all."""
    host, machine = host_platform(), os.uname().machine
    wanted = platform.architecture.lower()
    if platform.os.lower() not in ("", host.os) or ARCHITECTURES.get(wanted, wanted) not in ("", host.architecture):
        return None
    order = VARIANTS.get(machine, VARIANT_PREFERENCE)
    if platform.variant in order:
        return order.index(platform.variant)
    return None if machine in VARIANTS else len(order)
