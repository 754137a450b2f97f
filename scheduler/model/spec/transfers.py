"""The files that are transferred into a task's work directory before it starts, and out of it after it exits."""

import re

from scheduler.model.spec.part import Part, require

WORK_TARGET = "/run/work"
"""The location of the work directory in a container."""
TRANSFERS = "transfers"
"""The entry in the `files` label of nodes that support uploads and artifacts."""
UPLOADS_MAX = 64
ARTIFACTS_MAX = 64
INPUTS_MAX = 20_000
"""Twice the dependencies, because a partial rerun receives artifacts from both runs of a step."""
SUBSET_ITEMS_MAX = 80_000
"""The limit on the subsets of a job, together with their uploads and inputs."""
PATH_LENGTH_MAX = 1024
MANIFEST = ".fofoca-sync"
"""The artifact of each job that runs in a copy of a directory (see fofoca/sync_manifest.py)."""
MERGED_INPUT = ".fofoca-inherited"
"""The directory of an input that is merged into a copy. The job returns these files again, for its own dependents."""
STEP_INPUT = f"{MERGED_INPUT}/step"
"""Like MERGED_INPUT, for a step whose dependents have the same input. The step returns only its own changes."""
DIGEST = re.compile(r"sha256:[0-9a-f]{64}")
DIGEST_EXPECTED = "Use the digest of an uploaded archive, which is `sha256:` and 64 lowercase hexadecimal digits."
_RELATIVE_EXPECTED = "Use a path relative to the task's work directory, without '..' or a leading '/'."


class Input(Part, frozen=True):
    """A finished job of the same owner whose artifacts are extracted into the work directory."""

    job: int
    directory: str = ""


class Subset(Part, frozen=True):
    """Additional uploads and inputs for the tasks of an array with the indices from `first` to `last`."""

    first: int
    last: int
    uploads: tuple[str, ...] = ()
    inputs: tuple[Input, ...] = ()
    is_checkpoint: bool = False
    """Whether a rerun has added the upload, which has the artifacts of the task's earlier run."""


def inputs_not_passed_on(inputs: tuple[Input, ...]) -> tuple[Input, ...]:
    """Return the inputs that a job's results omit, and that a job which continues its work therefore needs too."""
    return inputs if all(each.directory == STEP_INPUT for each in inputs) else ()


def is_pattern(path: str) -> bool:
    """Return whether an artifact's path has wildcards, in which case it need not match any file."""
    return any(char in path for char in "*?[")


def check(uploads: tuple[str, ...], artifacts: tuple[str, ...], inputs: tuple[Input, ...]) -> None:
    for name, count, count_max in (
        ("uploads", len(uploads), UPLOADS_MAX),
        ("inputs", len(inputs), INPUTS_MAX),
    ):
        require(count <= count_max, f"files.{name}", count, f"A job can list at most {count_max:,} {name}.")
    for digest in uploads:
        require(DIGEST.fullmatch(digest), "files.uploads", digest, DIGEST_EXPECTED)
    check_paths("files.artifacts", artifacts)
    for job_input in inputs:
        require(job_input.job > 0, "files.inputs.job", job_input.job, "Use a job ID.")
        require(_is_relative(job_input.directory), "files.inputs.directory", job_input.directory, _RELATIVE_EXPECTED)


def check_paths(field: str, paths: tuple[str, ...]) -> None:
    require(len(paths) <= ARTIFACTS_MAX, field, len(paths), f"A job can list at most {ARTIFACTS_MAX} artifacts.")
    for path in paths:
        require(path and _is_relative(path), field, path, _RELATIVE_EXPECTED)
        require("**" not in path, field, path, "`**` is not supported. Name the directory instead.")


def check_subsets(subsets: tuple[Subset, ...]) -> None:
    count = sum(1 + len(subset.uploads) + len(subset.inputs) for subset in subsets)
    expected = f"A job can have at most {SUBSET_ITEMS_MAX:,} subsets, uploads and inputs. Split it into several jobs."
    require(count <= SUBSET_ITEMS_MAX, "files.subsets", count, expected)
    for subset in subsets:
        is_range = 0 <= subset.first <= subset.last < 1 << 32
        require(is_range, "files.subsets.last", subset.last, "Use task indices in ascending order.")
        check(subset.uploads, (), subset.inputs)


def _is_relative(path: str) -> bool:
    return (
        not path.startswith("/") and ".." not in path.split("/") and "\0" not in path and len(path) <= PATH_LENGTH_MAX
    )
