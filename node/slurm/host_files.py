"""Files of host names: `-F FILE`, and `-w` and `-x` with a path, which is what Slurm takes a list with a slash for."""

from __future__ import annotations

import re
from collections.abc import Mapping

from node.base.errors import InvalidValue
from scheduler.text_encoding import BadText, decode_text

BYTES_MAX = 1 << 20
COMMENT = re.compile(r"#.*")


def expand_host_files(options: Mapping[str, str]) -> dict[str, str]:
    """Return options with the names in the files' place; InvalidValue for a file that can't be read, or has none."""
    replaced = dict(options)
    if "nodefile" in replaced:
        replaced["nodelist"] = _read("nodefile", replaced.pop("nodefile"))
    for name in ("nodelist", "exclude"):
        if "/" in replaced.get(name, ""):
            replaced[name] = _read(name, replaced[name])
    return replaced


def _read(field: str, path: str) -> str:
    try:
        with open(path, "rb") as file:
            text = decode_text(file.read(BYTES_MAX))
    except (OSError, BadText) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise InvalidValue(field, path, f"Cannot read the host file: {reason}.") from None
    names = ",".join(COMMENT.sub("", text).replace(",", " ").split())
    if not names:
        raise InvalidValue(field, path, "The file contains no host names.")
    return names
