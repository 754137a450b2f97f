"""Determine a GPU's UUID, host index, vendor and type from its CDI names and from its kernel driver.

This module reads only /proc and /sys. It opens no device and runs no vendor's program.
"""

import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec

from node.host.devices.device_files import DRM, NVIDIA_GPU, is_slice, named

NVIDIA = "nvidia"
AMD = "amd"
INTEL = "intel"
PCI_VENDORS = {"0x10de": NVIDIA, "0x1002": AMD, "0x8086": INTEL}
NVIDIA_GPUS = Path("/proc/driver/nvidia/gpus")
DRM_DEVICES = Path("/sys/class/drm")
UUID = r"(GPU|MIG)-[\w-]+"
SLICE_TYPE = "mig"
"""The type of all MIG slices. Only NVIDIA's library reports a slice's size."""
TYPE_CHARS_MAX = 31
_BRANDS = re.compile(r"\b(nvidia|tesla|geforce|quadro|amd|radeon|instinct|unknown)\b")
_MODEL_NUMBER = re.compile(r"\b((rtx|rtx pro|gtx|gt|rx) \d+|[a-z]+\d\w*)( (ti|super|ada|xtx?)\b)*")


class GpuFacts(msgspec.Struct, frozen=True):
    """The known properties of a GPU. Unknown properties are empty."""

    uuid: str = ""
    index: int | None = None
    """The number that the vendor's tools use on the host. It can differ from the number of the device file."""
    vendor: str = ""
    type: str = ""


def gpu_facts(source: str, names: Sequence[str], files: frozenset[str], all_files: Iterable[str]) -> GpuFacts:
    """Return the properties of a GPU, given its CDI names, its identifying files and all of its files."""
    driver = _nvidia_facts(files) or _drm_facts(files, all_files)
    vendor = driver.vendor or next((vendor for vendor in PCI_VENDORS.values() if vendor in source), "")
    uuid = next((name for name in names if re.fullmatch(UUID, name)), "")
    if is_slice(files):
        return GpuFacts(uuid, index=None, vendor=vendor, type=SLICE_TYPE)
    matches = (re.fullmatch(r"(?:gpu)?([0-9]{1,6})", name) for name in names)
    indexes = (int(match[1]) for match in matches if match)
    return GpuFacts(driver.uuid or uuid, next(indexes, driver.index), vendor, driver.type)


def type_of_model(model: str) -> str:
    """Return the type for a product name, such as "a100" for "NVIDIA A100-SXM4-80GB"."""
    name = _BRANDS.sub("", model.lower())
    if number := _MODEL_NUMBER.search(name):
        name = number[0]
    return re.sub(r"[^a-z0-9]", "", name)[:TYPE_CHARS_MAX]


def _nvidia_facts(files: frozenset[str]) -> GpuFacts | None:
    gpus = named(NVIDIA_GPU, files)
    if not gpus:
        return None
    minor = os.path.basename(min(gpus)).removeprefix(NVIDIA)
    # The directories are named by PCI address, which is also the order of nvidia-smi.
    for index, path in enumerate(sorted(NVIDIA_GPUS.glob("*/information"))):
        lines = (line.partition(":") for line in _read(path).splitlines())
        fields = {name: value.strip() for name, _, value in lines}
        if fields.get("Device Minor") == minor:
            uuid = fields.get("GPU UUID", "")
            if not re.fullmatch(UUID, uuid):  # An uninitialized GPU has question marks there.
                uuid = ""
            return GpuFacts(uuid, index, NVIDIA, type_of_model(fields.get("Model", "")))
    return GpuFacts(index=int(minor), vendor=NVIDIA)


def _drm_facts(files: frozenset[str], all_files: Iterable[str]) -> GpuFacts:
    assumed_vendor = AMD if named("kfd", all_files) else ""
    nodes = named(DRM, files)
    if not nodes:
        return GpuFacts(vendor=assumed_vendor)
    directory = DRM_DEVICES / os.path.basename(min(nodes)) / "device"
    serial = _read(directory / "unique_id")
    return GpuFacts(
        uuid=f"GPU-{serial}" if serial.strip("0") else "",
        vendor=PCI_VENDORS.get(_read(directory / "vendor"), assumed_vendor),
        type=type_of_model(_read(directory / "product_name")),
    )


def _read(path: Path) -> str:
    """Return an attribute, or "" if the driver lacks it or the GPU does not respond."""
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
