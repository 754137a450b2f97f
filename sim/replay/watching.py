"""Interpret the result of a simulation's progress callback."""


def requests_stop(result: bool | None) -> bool:
    """Return whether a `watch` callback stops the simulation. A callback that only prints progress returns None."""
    return result is not None and not result
