"""Report the symbolic links whose targets restic alters. Before 0.16, it replaces bytes that are not UTF-8."""

import re
from pathlib import Path

from node.base.plain_text import printable
from node.features.backup.volumes.restic import Restic, run_program
from scheduler.model.formatting import abbreviate_list
from scheduler.model.job_warning import WarningText, as_advice

EXACT_SINCE = (0, 16)
NAMED_MAX = 5
NAME_CHARS_MAX = 200
REPLACEMENT = "\N{REPLACEMENT CHARACTER}".encode()


async def backup_warning(restic: Restic, volume: Path) -> str:
    """Return a warning if this restic cannot store some links of a volume, or "". Raises Conflict or OSError."""
    version = re.search(rb"(\d+)\.(\d+)", await restic.run("version"))
    if version and (int(version[1]), int(version[2])) >= EXACT_SINCE:
        return ""
    links = await _non_ascii_links(volume)
    altered = [path for path, target in links if target.decode(errors="replace").encode() != target]
    if not altered:
        return ""
    return (
        f"the backup has wrong targets for these symbolic links, because they are not UTF-8: {_listed(altered)}. "
        "Install restic 0.16 or later on all hosts"
    )


async def restore_warnings(volume: Path) -> list[WarningText]:
    """Return a warning if restored links have the mark of an altered target. Raises OSError."""
    altered = [path for path, target in await _non_ascii_links(volume) if REPLACEMENT in target]
    if not altered:
        return []
    text = "restic before 0.16 alters targets that are not UTF-8, so check these symbolic links"
    return [as_advice(f"{text}: {_listed(altered)}")]


async def _non_ascii_links(directory: Path) -> list[tuple[bytes, bytes]]:
    """Return the path and target of each such link. Tasks can delete files meanwhile, so the exit code is ignored."""
    find = ["find", str(directory), "-xdev", "-type", "l", "-lname", "*[! -~]*", "-printf", r"%P\0%l\0"]
    _, output, _ = await run_program(find, {"LC_ALL": "C"})
    fields = output.split(b"\0")
    paths = fields[::2]
    targets = fields[1::2]
    return list(zip(paths, targets, strict=False))


def _listed(paths: list[bytes]) -> str:
    names = [printable(path.decode(errors="backslashreplace")[:NAME_CHARS_MAX]) for path in sorted(paths)]
    return abbreviate_list(names, NAMED_MAX)
