"""Describe at submission how a job in a copy can differ from a local run, apart from the files that the copy omits."""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from fofoca import gitignore
from fofoca.command_words import absolute_paths, programs
from fofoca.local_system import is_in_private_directory
from fofoca.risks import OUTSIDE_PATHS, Danger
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


def missing_results(agents: Agents, known: SyncCache, inherited: Sequence[int] = ()) -> dict[int, str]:
    """Return the manifest of each finished job of this directory whose results have not arrived, newest first.

    The new job gets the results of the `inherited` jobs, and of those on which they depend.
    """
    if not known.awaited:
        return {}
    owner = agents.get_identity().json()["user"]
    ancestors = set(inherited)
    missing = {}
    for job in agents.list_jobs(owner=owner, order="newest", limit=JOBS_MAX).json():
        manifest = job["asked"].get("sync_manifest", "")
        has_results = job["tasks"].get("succeeded") and job["state"] not in ("pending", "running")
        if job["id"] in ancestors:
            ancestors.update(map(int, re.findall(r"afterok:(\d+)", " ".join(job["asked"].get("after", ())))))
        elif has_results and known.awaits(job["id"], manifest):
            missing[job["id"]] = manifest
    return missing


def unsaved_results(bodies: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    if any(body.get("files", {}).get("checkpoint_interval_s") for body in bodies):
        yield "checkpoints have only the artifacts. Declare each file that the job needs or appends to after it resumes"


def unreachable_paths(bodies: Sequence[Mapping[str, Any]], root: Path) -> Iterator[Danger]:
    """Describe the local paths that the jobs are likely to use, but that do not lead into their copy."""
    top = gitignore.ancestry(root)[0]
    if top != root and not (root / RULES_FILE).exists():
        yield Danger(
            OUTSIDE_PATHS,
            f"The job would get only this subdirectory of the repository {top}, and files that it writes outside of it "
            f"would not return. Submit it from the top, or create {RULES_FILE} here to select this directory.",
        )
    in_images = [command_of(body) for body in bodies if _has_image(body)]
    isolated = list(map(command_of, bodies)) if is_in_private_directory(str(root)) else in_images
    if paths := list(dict.fromkeys(path for command in isolated for path in absolute_paths(command, root))):
        text = f"The copy has another path, so the job cannot reach {abbreviate(paths)}. Use relative paths."
        yield Danger(OUTSIDE_PATHS, text)


def unused_environment(bodies: Sequence[Mapping[str, Any]], root: Path) -> Iterator[str]:
    environment = Path(os.environ.get("VIRTUAL_ENV", ""))
    names = (name for body in bodies if _has_image(body) for name in programs(command_of(body)) if "/" not in name)
    if environment.is_relative_to(root) and (
        name := next((n for n in names if (environment / "bin" / n).exists()), "")
    ):
        python = environment.relative_to(root) / "bin/python"
        yield f"the job runs its image's {name}, and not your environment's. Add --pip, or send and run {python}"
