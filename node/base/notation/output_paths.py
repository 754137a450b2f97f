"""Find output files that a job with a local account would lose or could not create.

`files` maps the options `output` and `error` to file names. An empty name is the default file in `directory`.
"""

import os
from collections.abc import Iterator, Mapping, Sequence

from fofoca.local_system import PRIVATE_DIRECTORIES


def lost_output(directory: str, files: Mapping[str, str], kept: Sequence[str] = ()) -> tuple[str, str] | None:
    """Return an option whose file would be deleted with its job, and an explanation. `kept` directories outlive it."""
    for option, parent in _parents(directory, files):
        private = private_directory(parent)
        if private and not any(f"{parent}/".startswith(f"{path}/") for path in kept):
            reason = f"Each job has a private {private}, so a file in {parent} would be lost."
            advice = "Choose a path that the nodes share"
            if not os.path.isabs(files[option]):
                advice += ", submit the job from such a directory, or use `fofoca submit --sync`"
            return option, f"{reason} {advice}."
    return None


def missing_directory_warnings(directory: str, files: Mapping[str, str]) -> Iterator[str]:
    """Check the file system. Only clients do this, because an agent has other permissions and must not block."""
    for option, parent in _parents(directory, files):
        if "%" not in parent and not private_directory(parent) and not os.path.isdir(parent):
            yield f"--{option} writes to {parent}: the job will fail unless this directory exists when it starts"


def _parents(directory: str, files: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    for option, name in files.items():
        if name or option == "output":
            yield option, os.path.normpath(os.path.dirname(os.path.join(directory, name)))


def private_directory(path: str) -> str:
    """Return the private directory of jobs that is or contains a path, or ""."""
    for directory in PRIVATE_DIRECTORIES:
        if f"{path}/".startswith(f"{directory}/"):
            return directory
    return ""
