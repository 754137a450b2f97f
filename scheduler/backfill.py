"""A compatibility alias for `sim.replay.backfill`. The released manual imports `Easy` from this module."""

from importlib import import_module


def __getattr__(name: str) -> object:
    return getattr(import_module("sim.replay.backfill"), name)
