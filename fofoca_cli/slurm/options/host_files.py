"""Read host files for `-F FILE`, and for `-w` and `-x` values that contain a slash, which Slurm treats as paths."""

import re
from collections.abc import Mapping

from node.base.errors import InvalidValue
from scheduler.text_encoding import BadText, decode_text
lazy from sim.user_text import encoding_of

BYTES_MAX = 1 << 20
COMMENT = re.compile(r"#.*")


def expand_host_files(options: Mapping[str, str]) -> dict[str, str]:
    """Return the options with each host file replaced by its names.

    Raises InvalidValue if a file is unreadable or empty.
    """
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
            content = file.read(BYTES_MAX)
        text = decode_text(content, encoding_of(content))
    except (OSError, BadText) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise InvalidValue(field, path, f"Cannot read the host file: {reason}.") from None
    names = ",".join(COMMENT.sub("", text).replace(",", " ").split())
    if not names:
        raise InvalidValue(field, path, "The file contains no host names.")
    return names
