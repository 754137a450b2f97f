"""Warn about output files that a script with a local account would lose or could not create.

`files` maps the options `output` and `error` to file names. An empty name is the default file in `directory`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping

from fofoca.local_system import PRIVATE_DIRECTORIES


def private_directory_warnings(directory: str, files: Mapping[str, str]) -> Iterator[str]:
    loses_output = False
    for option, parent in _parents(directory, files):
        if private := private_directory(parent):
            loses_output = True
            if parent == private:
                consequence = "the file will be deleted when the job finishes"
            else:
                consequence = "the job will fail because that directory does not exist there"
            yield f"--{option} writes to {parent}, but each job has a private {private} on its node: {consequence}"
    private = private_directory(directory)
    if private and not loses_output:
        yield (
            f"the working directory is {directory}, but each job has a private {private} on its node: files that the "
            "job writes there will be deleted when it finishes"
        )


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
