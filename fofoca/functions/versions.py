"""Compare the versions of a task's packages with those of this process."""

import importlib.metadata
from collections.abc import Mapping, Sequence
from typing import IO, Any

from fofoca.errors import UnsafeCall
from fofoca.functions.pickling import load
from fofoca.functions.worker.results import module_versions
from fofoca.functions.worker.risks import PACKAGE_VERSIONS, with_option


class VersionCheck:
    """Returns the error for a call whose packages differ, for an executor that should have the client's packages."""

    def __init__(self) -> None:
        self._equal: set[tuple[str, str]] = set()

    def __call__(self, remote: Mapping[str, str]) -> UnsafeCall | None:
        new = dict(remote.items() - self._equal)
        if new and (differences := _differences(new)):
            advice = "Make this process's packages readable for tasks at the same paths, or list them in pip=."
            return UnsafeCall(with_option(PACKAGE_VERSIONS, f"{differences} Results can differ too. {advice}"))
        self._equal.update(new.items())
        return None


def load_values(file: IO[bytes], versions: Mapping[str, str], buffers: Sequence[bytearray] = ()) -> list[Any]:
    """Unpickle a result, and explain a failure."""
    try:
        values: list[Any] = load(file, buffers)
    except Exception as failure:
        advice = "Install the same packages on both sides. pip= uses this process's versions by default."
        explanation = f"{_differences(versions)} {advice}".lstrip()
        failure.add_note(f"The function returned, but this process cannot unpickle its result. {explanation}")
        raise
    return values


def _differences(remote: Mapping[str, str]) -> str:
    imported = module_versions()
    differences = []
    for name, version in sorted(remote.items()):
        local = imported.get(name) or _installed_version(name, version)
        if local != version:
            differences.append(f"{name} is {version} in the task and {local} here")
    return f"The versions differ: {', '.join(differences)}." if differences else ""


def _installed_version(name: str, remote: str) -> str:
    """Return the version of a package that this process has not imported, or `remote` if no difference is known."""
    try:
        version = importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError, ValueError:
        return remote
    # A module's version can have a suffix that its distribution's lacks, such as "+cpu".
    return remote if remote.partition("+")[0] == version.partition("+")[0] else version
