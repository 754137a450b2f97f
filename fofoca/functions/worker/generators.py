"""Fail the calls that draw from a random generator with which other calls start too, as they would repeat numbers.

That is a copy which several calls receive, or a generator that the import of a module has seeded. A call may seed such
a generator itself. Seeding it here would silently replace the numbers that the program has chosen.
"""

import pickle
import sys
lazy import random
lazy from collections.abc import Container, Iterable
lazy from typing import Any

from .risks import REPEATED_NUMBERS, Refusal, is_accepted

ENTROPY_BITS_MIN = 97
"""Without a seed, NumPy takes 128 bits from the system."""
ADVICE = (
    "Pass each call a seed, and create or seed the generator in the call. Alternatively, create it without a seed in "
    "the Executor's initializer."
)


def generator_types() -> tuple[type, ...]:
    """Return the types of generators, from the modules that this process has imported."""
    names = (("random", "Random"), ("numpy.random", "Generator"), ("numpy.random", "RandomState"))
    kinds = (getattr(sys.modules.get(module), name, None) for module, name in names)
    return tuple(filter(None, kinds))


def global_generators() -> dict[str, Any]:
    """Return the generators behind functions such as `random.random`, by the name of their imported module."""
    names = (("random", "_inst"), ("numpy.random.mtrand", "_rand"))
    found = {module.removesuffix(".mtrand"): getattr(sys.modules.get(module), name, None) for module, name in names}
    return {module: generator for module, generator in found.items() if generator is not None}


class _Seed:
    """Stands for one seeding of a `random.Random`, with the interface of NumPy's `SeedSequence`."""

    def __init__(self, is_fixed: bool) -> None:
        self.entropy = 0 if is_fixed else 1 << ENTROPY_BITS_MIN


_UNKNOWN = _Seed(is_fixed=False)


def record_seeds() -> None:
    """Make `random.Random` record each seeding, which its state does not reveal."""
    original = random.Random.seed
    if original.__module__ == __name__:
        return

    def seed(self: Any, a: Any = None, *arguments: Any, **options: Any) -> None:
        original(self, a, *arguments, **options)
        self._seed_seq = _Seed(is_fixed=a is not None)

    random.Random.seed = seed  # type: ignore[method-assign]
    random.seed = global_generators()["random"].seed


def _engine(generator: Any) -> Any:
    return getattr(generator, "_bit_generator", generator)


def _seed_of(generator: Any) -> Any:
    """Return the latest seeding. NumPy's legacy `seed` leaves None if it has received a number."""
    return getattr(_engine(generator), "_seed_seq", _UNKNOWN)


def _has_fixed_seed(generator: Any, source: bytes) -> bool:
    entropy = getattr(_seed_of(generator), "entropy", None)
    if not isinstance(entropy, int) or entropy.bit_length() < ENTROPY_BITS_MIN:
        return True
    return b"%d" % entropy in source or b"%x" % entropy in source.lower()


def _state_of(generator: Any) -> object:
    engine = _engine(generator)
    if engine is generator:
        return generator.getstate()
    state = engine.state
    parts = [part.tobytes() if hasattr(part, "tobytes") else part for part in state["state"].values()]
    return parts, state.get("has_uint32"), getattr(_seed_of(generator), "n_children_spawned", 0)


class _Watch:
    def __init__(self, generator: Any, origin: str) -> None:
        self.generator = generator
        self.origin = origin
        engine = _engine(generator)
        if engine is generator:
            record_seeds()
        elif hasattr(generator, "seed") and _seed_of(generator) is None:  # Another seeding would leave None again.
            state = engine.state
            engine.__init__()
            engine.state = state
        self._seed = _seed_of(generator)
        self._state = _state_of(generator)

    @property
    def is_seeded_again(self) -> bool:
        return _seed_of(self.generator) is not self._seed

    def has_advanced(self) -> bool:
        """Return whether the state has changed since the previous check."""
        previous, self._state = self._state, _state_of(self.generator)
        return previous != self._state


class _Generators:
    def __init__(self) -> None:
        self._of_process: list[_Watch] = []
        self._of_call: list[_Watch] = []
        self._shared: Container[int] | None = ()

    def begin(self, shared: Container[int] | None) -> None:
        """Prepare to load a call, which shares the generators with these keys. None stands for the initializer."""
        self._shared = shared
        self._of_call = []

    def load(self, data: bytes | str, key: int) -> object:
        """Return a pickled generator, or this process's own global one of the named module."""
        if isinstance(data, str):
            __import__(data)
            return global_generators()[data]
        generator = pickle.loads(data)  # noqa: S301 (the user's own data)
        if self._shared is None or key in self._shared:
            watches = self._of_process if self._shared is None else self._of_call
            watches.append(_Watch(generator, f"a {type(generator).__name__} object, of which other calls get a copy"))
        return generator

    def global_seeds(self) -> dict[str, object]:
        record_seeds()
        return {name: _seed_of(generator) for name, generator in global_generators().items()}

    def record_import(self, name: str, source: bytes, objects: Iterable[object], seeds: dict[str, object]) -> None:
        """Watch the generators that a module has seeded. `seeds` is the result of `global_seeds` before its import."""
        self._of_process = [watch for watch in self._of_process if not watch.is_seeded_again]
        for watch in self._of_process:
            watch.has_advanced()  # Imports may draw, because they do so in the client too.
        kinds = generator_types()
        found = {id(each): (each, f"a {type(each).__name__} object") for each in objects if type(each) in kinds}
        for module, generator in global_generators().items():
            found.pop(id(generator), None)
            if _seed_of(generator) is not seeds.get(module, _UNKNOWN):
                found[id(generator)] = generator, f"the global generator of {module}"
        for generator, what in found.values():
            if _has_fixed_seed(generator, source) and all(each.generator is not generator for each in self._of_process):
                self._of_process.append(_Watch(generator, f"{what}, which the import of {name} seeds in every task"))

    def record_initializer(self) -> None:
        """Leave the generators that the initializer has seeded or advanced to the process."""
        self._of_process = [each for each in self._of_process if not (each.is_seeded_again or each.has_advanced())]

    def refusal(self) -> Refusal | None:
        """Return the error for the calls since the previous check."""
        if not (self._of_process or self._of_call):
            return None
        self._of_process = [watch for watch in self._of_process if not watch.is_seeded_again]
        self._of_call = [watch for watch in self._of_call if not watch.is_seeded_again]
        used = [watch for watch in (*self._of_process, *self._of_call) if watch.has_advanced()]
        if not used or is_accepted(REPEATED_NUMBERS):
            return None
        return Refusal(
            REPEATED_NUMBERS,
            f"Calls would repeat random numbers, because this one drew from {used[0].origin}. {ADVICE}",
        )


generators = _Generators()
