"""Choose GPUs that are close to each other, and keep the remaining ones close for later jobs."""

from collections.abc import Callable, Sequence
from itertools import combinations


def closest_gpus[Gpu](free: Sequence[Gpu], count: int, distance: Callable[[Gpu, Gpu], int]) -> list[Gpu]:
    """Return `count` of the free GPUs in their order, or all if there are fewer. Ties go to the first ones.

    The worst link within a set counts most, because it limits collective operations. Among equal sets, the one that is
    furthest from the other free GPUs wins, so a single GPU does not split a linked pair.
    """
    if not 0 < count < len(free):
        return list(free[:count])
    distances = [[distance(one, other) for other in free] for one in free]
    positions = range(len(free))

    def around(first: int) -> list[int]:
        chosen = [first]
        while len(chosen) < count:
            others = (other for other in positions if other not in chosen)
            chosen.append(
                min(others, key=lambda other: sorted((distances[other][one] for one in chosen), reverse=True))
            )
        return sorted(chosen)

    def cost(chosen: list[int]) -> tuple[list[int], list[int], list[int]]:
        inside = sorted((distances[one][other] for one, other in combinations(chosen, 2)), reverse=True)
        outside = sorted(distances[one][other] for one in chosen for other in positions if other not in chosen)
        return inside, [-length for length in outside], chosen

    return [free[position] for position in min(map(around, positions), key=cost)]
