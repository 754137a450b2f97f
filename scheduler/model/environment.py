"""Environments that share most of their variables with other jobs of the same owner.

Jobs from one shell differ in a few variables, such as PWD. The ledger and the archive therefore store one complete
environment as a *base*, and each job's row has only its differences. In memory and in messages, a spec always has all
its variables.
"""

import hashlib
from collections.abc import Iterable
from itertools import chain

import msgspec

Variable = tuple[str, str]
Variables = tuple[Variable, ...]
Pieces = tuple[tuple[int, int, Variables], ...]
"""The parts of an environment in order. Each has the start and end of a slice of the base, then the job's variables."""


class EnvironmentReference(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The stored form of a `SharedEnvironment`."""

    key: str
    pieces: Pieces


class Base(msgspec.Struct, frozen=True, gc=False):
    """A complete environment to which others refer. `key` is a hash of its owner and its variables."""

    key: str
    variables: Variables
    size_bytes: int

    @classmethod
    def create(cls, owner: str, variables: Variables) -> Base:
        key = hashlib.sha256(msgspec.msgpack.encode((owner, variables))).hexdigest()[:32]
        return cls(key, tuple(variables), text_size(variables))

    @classmethod
    def decode(cls, key: str, row: bytes) -> Base:
        variables = msgspec.msgpack.decode(row, type=Variables)
        return cls(key, variables, text_size(variables))

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self.variables)

    def share(self, variables: Variables) -> SharedEnvironment:
        """Return an environment that equals `variables` and reuses as much of this base as possible."""
        positions = {variable: position for position, variable in enumerate(self.variables)}
        pieces = []
        start = end = 0
        unshared: list[Variable] = []
        for variable in variables:
            position = positions.get(variable)
            if position is None:
                unshared.append(variable)
                continue
            if unshared or position != end:
                pieces.append((start, end, tuple(unshared)))
                start = position
                unshared = []
            end = position + 1
        return self.expand((*pieces, (start, end, tuple(unshared))))

    def expand(self, pieces: Pieces) -> SharedEnvironment:
        parts = (self.variables[start:end] + own for start, end, own in pieces)
        environment = SharedEnvironment(chain.from_iterable(parts))
        environment.base = self
        environment.pieces = pieces
        return environment


class SharedEnvironment(tuple[Variable, ...]):
    """All variables of a job, together with their stored form.

    Code that changes the variables builds a plain tuple, so the stored form can never be outdated.
    """

    base: Base
    pieces: Pieces


def base_of(variables: Variables) -> Base | None:
    return variables.base if isinstance(variables, SharedEnvironment) else None


def text_size(variables: Iterable[Variable]) -> int:
    """Return the total length of the names and values."""
    return sum(map(len, chain.from_iterable(variables)))
