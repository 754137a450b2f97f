"""Select as few tasks as necessary to free capacity."""

from collections.abc import Callable, Sequence


def minimal_subset[T](candidates: Sequence[T], is_enough: Callable[[Sequence[T]], bool]) -> list[T] | None:
    """Return a minimal sufficient subset of `candidates`, preferring earlier ones, or None if all are not enough."""
    chosen: list[T] = []
    for candidate in candidates:
        if is_enough(chosen):
            break
        chosen.append(candidate)
    if not is_enough(chosen):
        return None
    for candidate in reversed(chosen.copy()):
        without = [other for other in chosen if other != candidate]
        if is_enough(without):
            chosen = without
    return chosen
