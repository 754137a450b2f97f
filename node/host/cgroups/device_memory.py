"""Find the region of the `dmem` controller that limits a GPU's memory.

Linux has this controller since 6.14, and each driver names its own regions. Examples are `drm/0000:03:00.0/vram` for
amdgpu, `drm/0000:03:00.0/vram0` for xe, and `nvidia/0000:03:00/vidmem`.
"""

import re
from pathlib import Path

from node.host.durable_file import read_text_or_empty

DMEM = "dmem"
CAPACITY = Path("/sys/fs/cgroup/dmem.capacity")
_ADDRESS = r"([0-9a-f]+):([0-9a-f]+):([0-9a-f]+)(?:\.([0-7]))?"
_REGION = re.compile(rf"^(\w+/({_ADDRESS})/(?:vram\d*|vidmem)) ", re.MULTILINE)


def memory_region(bus: str) -> str:
    """Return the region of the GPU at a PCI address, or "" if no single region covers its memory."""
    regions = _REGION.finditer(read_text_or_empty(CAPACITY))
    names = [region[1] for region in regions if _numbers(region[2]) == _numbers(bus)]
    return names[0] if len(names) == 1 else ""


def _numbers(address: str) -> list[int]:
    """Parse a PCI address. NVML pads the domain to eight digits, and NVIDIA's regions omit the function."""
    match = re.fullmatch(_ADDRESS, address.lower())
    return [int(number, 16) for number in match.groups("0")] if match else []
