"""Determine a GPU's UUID, host index, vendor and type from its CDI names and from its driver.

NVIDIA's facts come from `nvidia_driver.py`, and other vendors' from /sys. This module opens no device.
"""

import errno
import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from node.host.devices.device_files import DRM, NVIDIA_GPU, is_slice, named
from node.host.devices.nvidia_driver import UNLISTED, DriverView
from node.host.durable_file import read_attribute

NVIDIA = "nvidia"
AMD = "amd"
INTEL = "intel"
PCI_VENDORS = {"0x10de": NVIDIA, "0x1002": AMD, "0x8086": INTEL}
DRM_DEVICES = Path("/sys/class/drm")
UUID = r"(GPU|MIG)-[\w-]+"
SLICE_TYPE = "mig"
"""The type of all MIG slices."""
DIVIDED = "it is divided with MIG, and no CDI spec lists its slices"
RESETTING = "the driver is resetting it, or has failed to"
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
    memory_bytes: int | None = None
    bus: str = ""
    fault: str = ""
    """The reason from its driver why the GPU cannot be offered."""
    has_failed: bool = False
    """Whether that fault also affects running programs."""


def gpu_facts(
    source: str, names: Sequence[str], files: frozenset[str], all_files: Iterable[str], nvidia: DriverView | None
) -> GpuFacts:
    """Return the properties of a GPU, given its CDI names, its identifying files and all of its files."""
    driver = _nvidia_facts(files, nvidia) or drm_facts(files, all_files)
    vendor = driver.vendor or next((vendor for vendor in PCI_VENDORS.values() if vendor in source), "")
    uuid = next((name for name in names if re.fullmatch(UUID, name)), "")
    if is_slice(files):
        return replace(driver, uuid=uuid, index=None, vendor=vendor, type=SLICE_TYPE, memory_bytes=None)
    matches = (re.fullmatch(r"(?:gpu)?([0-9]{1,6})", name) for name in names)
    indexes = (int(match[1]) for match in matches if match)
    return replace(driver, uuid=driver.uuid or uuid, index=next(indexes, driver.index), vendor=vendor)


def type_of_model(model: str) -> str:
    """Return the type for a product name, such as "a100" for "NVIDIA A100-SXM4-80GB"."""
    name = _BRANDS.sub("", model.lower())
    if number := _MODEL_NUMBER.search(name):
        name = number[0]
    return re.sub(r"[^a-z0-9]", "", name)[:TYPE_CHARS_MAX]


def _nvidia_facts(files: frozenset[str], driver: DriverView | None) -> GpuFacts | None:
    gpus = named(NVIDIA_GPU, files)
    if not gpus:
        return None
    minor = int(os.path.basename(min(gpus)).removeprefix(NVIDIA))
    if driver is None:
        return GpuFacts(index=minor, vendor=NVIDIA)
    gpu = driver.gpus.get(minor)
    if gpu is None:
        return GpuFacts(vendor=NVIDIA, fault=driver.error or UNLISTED, has_failed=not driver.error)
    fault = gpu.failure or driver.error or (DIVIDED if gpu.has_mig and not is_slice(files) else "")
    index = list(driver.gpus).index(minor)
    return GpuFacts(
        gpu.uuid, index, NVIDIA, type_of_model(gpu.model), gpu.memory_bytes, gpu.bus, fault, bool(gpu.failure)
    )


def drm_facts(files: frozenset[str], all_files: Iterable[str] = ()) -> GpuFacts:
    """Return what /sys has about a GPU with a render node. This call blocks."""
    assumed_vendor = AMD if named("kfd", all_files) else ""
    nodes = named(DRM, files)
    if not nodes:
        return GpuFacts(vendor=assumed_vendor)
    directory = DRM_DEVICES / os.path.basename(min(nodes)) / "device"
    serial = read_attribute(directory / "unique_id")
    memory = read_attribute(directory / "mem_info_vram_total")
    return GpuFacts(
        uuid=f"GPU-{serial}" if serial.strip("0") else "",
        vendor=PCI_VENDORS.get(read_attribute(directory / "vendor"), assumed_vendor),
        type=type_of_model(read_attribute(directory / "product_name")),
        memory_bytes=int(memory) if memory.isdecimal() else None,
        bus=directory.resolve().name if directory.is_symlink() else "",
        fault=RESETTING if _is_resetting(directory) else "",
    )


def _is_resetting(directory: Path) -> bool:
    """Return whether amdgpu refuses access to a GPU's sensors. It also does that while an idle GPU is suspended."""
    if read_attribute(directory / "power/runtime_status") in ("suspended", "suspending", "resuming"):
        return False
    try:
        (directory / "gpu_busy_percent").read_bytes()
    except OSError as error:
        return error.errno in (errno.EBUSY, errno.EPERM)
    return False
