"""Expand the placeholders in the names of a script's files. Commands use this module, so it must not import msgspec."""

import re
from collections.abc import Mapping

WIDTH_MAX = 10
PLACEHOLDERS = "%AaJjNnstux"
"""The characters that can follow % in a file name. See "filename pattern" in sbatch(1)."""


def differs_between_nodes(pattern: str) -> bool:
    """Return whether a pattern contains the task or the node, so that no two nodes get the same file name."""
    return "\\" not in pattern and re.search(r"%[0-9]*[tnN]", pattern.replace("%%", "")) is not None


def is_shared_file(pattern: str) -> bool:
    """Return whether a pattern names the same file on all nodes. Only one node may write such a file.

    NFS has no atomic append, so writers on several nodes would overwrite each other's lines.
    """
    return bool(pattern) and not pattern.startswith("/dev/") and not differs_between_nodes(pattern)


def expand_file_pattern(pattern: str, values: Mapping[str, str]) -> str:
    """Expand a Slurm file name pattern with `values`, which are keyed by placeholder letter.

    A number after the % pads a numeric value with zeros to that width.
    """
    if "\\" in pattern:  # As in Slurm, a backslash disables expansion.
        return pattern.replace("\\", "")
    name = ""
    rest = pattern
    while rest:
        before, percent, rest = rest.partition("%")
        name += before
        if not percent:
            break
        after_digits = rest.lstrip("0123456789")
        digits = rest.removesuffix(after_digits)
        letter = after_digits[:1]
        if letter == "%":
            name += "%"
        elif letter and letter in values:
            value = values[letter]
            if value.isdigit():
                width = min(int(digits or 0), WIDTH_MAX)
                value = value.zfill(width)
            name += value
        else:
            name += f"%{digits}{letter}"
        rest = after_digits[1:]
    return name
