"""Give a step of a workflow the dependencies and inputs that its `needs` stand for."""

from collections.abc import Sequence

from msgspec.structs import replace

from scheduler.model.job import JobSpec
from scheduler.model.spec.queueing import After, Dependency
from scheduler.model.spec.transfers import MANIFEST, MERGED_INPUT, STEP_INPUT, Input, inputs_not_passed_on

ANCESTORS_MAX = 100
"""A step with more inputs returns them with its results. The inputs of a long chain would otherwise be quadratic."""
PASSED_ON = f"{MERGED_INPUT}/all"
"""The directory of such a step's inputs. They are complete, so `artifacts_of` must not add their ancestors again."""


def with_needs(spec: JobSpec, needed: Sequence[tuple[int, JobSpec]], *, passes_on: bool = False) -> JobSpec:
    """Return a spec that starts after the given (ID, spec) jobs have succeeded, with their artifacts as inputs.

    A step in a copy of a directory returns only its own changes, so its dependents also get its inputs.
    With `passes_on`, it returns its inputs too, as a home of release 0.10 expects.
    """
    after = (*spec.queueing.after, *(Dependency(After.OK, id_) for id_, _ in needed))
    merged: dict[int, None] = {}
    extracted: dict[int, None] = {}
    for id_, other in needed:
        if other.files.artifacts:
            sources = merged if MANIFEST in spec.files.artifacts and MANIFEST in other.files.artifacts else extracted
            sources |= dict.fromkeys([*(each.job for each in inputs_not_passed_on(other.files.inputs)), id_])
    directory = PASSED_ON if passes_on or len(merged) > ANCESTORS_MAX else STEP_INPUT
    inputs = (*spec.files.inputs, *(Input(id_, directory) for id_ in merged), *map(Input, extracted))
    files = replace(spec.files, inputs=tuple(dict.fromkeys(inputs)))
    return replace(spec, queueing=replace(spec.queueing, after=after), files=files)
