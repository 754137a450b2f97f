"""A result that stays in the cluster until this process needs it."""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from typing import IO, Any, Protocol

from fofoca.errors import RemoteError, ResultLost
from fofoca.functions.pickling import load
from fofoca.functions.sources import Source
from fofoca.functions.worker.results import module_versions, seek_member


class Repeatable(Protocol):
    depth: int

    def repeat(self) -> Any:
        """Return the future of the call's repetition."""


class LargeValue:
    """The list of values in the file `member` of an archive. `versions` has the task's package versions."""

    def __init__(self, source: Source, member: str, versions: Mapping[str, str]) -> None:
        self.source = source
        self.member = member
        self.recipe: Repeatable | None = None
        self.values: list[Any] | None = None
        self.replacement: Future[Any] | None = None
        """The repeated call, if the archive has been lost."""
        self._versions = versions
        self._lock = threading.RLock()
        source.undelivered.add(member)
        source.unread.add(member)
        with source.sources.lock:
            source.sources.values.add(self)

    def load(self) -> list[Any]:
        """Download and unpickle the values once. Raises ClientError, or the exception of the unpickling."""
        with self._lock:
            if self.values is None:
                self.download()
                self.values = [self.replacement.result()] if self.replacement else self._read()
                self.recipe = None  # A repetition might differ from the values that the program has seen.
            return self.values

    def _read(self) -> list[Any]:
        with self.source.open() as archive:
            try:
                # The program gets copies, because a map would retain the temporary file.
                buffers = [bytearray(buffer) for buffer in seek_member(archive, self.member)]
            except KeyError:
                raise RemoteError(f"The result is lost, because a later call deleted {self.member}.") from None
            values = load_values(archive, self._versions, buffers)
            self.mark_delivered()
            self.source.unread.discard(self.member)
            return values

    def mark_delivered(self) -> None:
        self.source.undelivered.discard(self.member)

    def download(self) -> None:
        """Make sure that the values need no cluster, without unpickling them."""
        if self.values is not None or not self.source.unreleased:
            return
        try:
            self.source.download()
        except ResultLost as error:
            repetition = self.recompute(error)
            if repetition.exception() is None and repetition._large is not None:
                repetition._large.download()

    def recompute(self, error: ResultLost) -> Any:
        """Return the future of the call's repetition. Raises `error` if the call cannot be repeated."""
        recipe = self.recipe
        if self.replacement is None and recipe is not None:
            self.replacement = recipe.repeat()
        if self.replacement is None:
            raise error
        return self.replacement


def load_values(file: IO[bytes], versions: Mapping[str, str], buffers: Sequence[bytearray] = ()) -> list[Any]:
    try:
        values: list[Any] = load(file, buffers)
    except Exception as failure:
        failure.add_note(f"The function returned, but this process cannot unpickle its result. {_compare(versions)}")
        raise
    return values


def _compare(remote: Mapping[str, str]) -> str:
    local = module_versions()
    differences = [
        f"{name} is {version} in the task and {local[name]} here"
        for name, version in remote.items()
        if local.get(name, version) != version
    ]
    advice = "Install the same packages on both sides. pip= uses this process's versions by default."
    if not differences:
        return advice
    return f"The versions differ: {', '.join(differences)}. {advice}"
