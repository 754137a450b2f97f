"""Describe at submission how a job in a copy can differ from a local run, apart from the files that the copy omits."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from fofoca import gitignore
from fofoca.command_words import absolute_paths, programs
from fofoca.local_system import is_in_private_directory
from fofoca.sync_cache import JOBS_MAX, SyncCache
from fofoca.sync_manifest import abbreviate
from fofoca.sync_selection import RULES_FILE
from fofoca.transport.agents import Agents


def command_of(body: Mapping[str, Any]) -> Sequence[str]:
    """Return the command in a job's body, or the arguments of its script."""
    command: Sequence[str] = body.get("argv") or body.get("script", {}).get("arguments", ())
    return command


def _has_image(body: Mapping[str, Any]) -> bool:
    return body.get("image", "host") not in ("", "host")


def missing_results(agents: Agents, known: SyncCache, inherited: Sequence[int] = ()) -> Iterator[str]:
    """Name each recent job of this directory once, if it has finished and its results have not been downloaded.

    The new job gets the results of the `inherited` jobs, and of those on which they depend.
    """
    if not known.awaited:
        return
    owner = agents.get_identity().json()["user"]
    ancestors = set(inherited)
    missing = []
    for job in agents.list_jobs(owner=owner, order="newest", limit=JOBS_MAX).json():
        manifest = job["asked"].get("sync_manifest", "")
        has_results = job["tasks"].get("succeeded") and job["state"] not in ("pending", "running")
        if job["id"] in ancestors:
            ancestors.update(map(int, re.findall(r"afterok:(\d+)", " ".join(job["asked"].get("after", ())))))
        elif has_results and known.settle(job["id"], manifest):
            missing.append(str(job["id"]))
    if missing:
        yield (
            f"the copy lacks the results of job {abbreviate(missing[::-1])}, which are not in this directory yet. "
            "Fetch them with `fofoca job download ID` before you submit a job that reads them"
        )


def unsaved_results(bodies: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    if any(body.get("files", {}).get("checkpoint_interval_s") for body in bodies):
        yield "checkpoints have only the artifacts. Declare each file that the job needs or appends to after it resumes"


def unreachable_paths(bodies: Sequence[Mapping[str, Any]], root: Path) -> Iterator[str]:
    """Warn about the local paths that the jobs are likely to use, but that do not lead into their copy."""
    top = gitignore.ancestry(root)[0]
    if top != root and not (root / RULES_FILE).exists():
        yield (
            f"the job gets only this subdirectory of the repository {top}, and files that it writes outside of it do "
            f"not return. Submit it from the top, or create {RULES_FILE} here to silence this warning"
        )
    in_images = [command_of(body) for body in bodies if _has_image(body)]
    isolated = list(map(command_of, bodies)) if is_in_private_directory(str(root)) else in_images
    if paths := list(dict.fromkeys(path for command in isolated for path in absolute_paths(command, root))):
        yield f"the copy has another path, so the job cannot reach {abbreviate(paths)}. Use relative paths"
    environment = Path(os.environ.get("VIRTUAL_ENV", ""))
    names = (name for command in in_images for name in programs(command) if "/" not in name)
    if environment.is_relative_to(root) and (
        name := next((n for n in names if (environment / "bin" / n).exists()), "")
    ):
        python = environment.relative_to(root) / "bin/python"
        yield f"the job runs its image's {name}, and not your environment's. Add --pip, or send and run {python}"
