"""Classify a device's files by their names. Two names or specs describe the same device if their files match."""

import os
import re
from collections.abc import Iterable
from pathlib import Path

NVIDIA_GPU = r"nvidia(\d+)"
MIG_CAPABILITY = r"nvidia-cap\d+"
DRM = r"(card|renderD)\d+"
COMPUTE_GPU = r"nvidia\d+|renderD\d+"
"""The files through which programs enumerate GPUs. A server's console adapter has none."""
DRIVER_WIDE = r"nvidiactl|nvidia-uvm|nvidia-uvm-tools|nvidia-modeset|kfd"
"""The files that all GPUs of a driver share."""


def named(pattern: str, paths: Iterable[str]) -> frozenset[str]:
    """Return the paths whose last component matches a regular expression."""
    return frozenset(path for path in paths if re.fullmatch(pattern, os.path.basename(path)))


def host_gpus(root: Path = Path("/")) -> frozenset[str]:
    """Return the files of all GPUs of the host whose /dev is below `root`, whether or not the node offers them."""
    paths = (*root.glob("dev/nvidia*"), *root.glob("dev/dri/*"))
    return named(COMPUTE_GPU, (f"/{path.relative_to(root)}" for path in paths))


def identifying(paths: Iterable[str]) -> frozenset[str]:
    """Return the files that distinguish a device from the others on its host."""
    files = frozenset(paths)
    if named(NVIDIA_GPU, files):  # Such a GPU has DRM files only while an optional module is loaded.
        files -= named(DRM, files)
    specific_files = files - named(DRIVER_WIDE, files)
    return specific_files or files


def is_slice(files: Iterable[str]) -> bool:
    """Return whether these files include a MIG slice, which consists of its GPU's file and two capabilities."""
    return bool(named(MIG_CAPABILITY, files))


def whole_device(files: frozenset[str]) -> frozenset[str]:
    """Return the files of a slice's GPU. The files of any other device are returned unchanged."""
    return files - named(MIG_CAPABILITY, files)


def overlap(first: frozenset[str], second: frozenset[str]) -> bool:
    """Return whether one device is, or contains, the other."""
    return bool(first and second) and (first <= second or second <= first)
