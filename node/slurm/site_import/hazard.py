"""Mark the notes of an import that an operator must read first."""


class Hazard(str):
    """A note about a difference from Slurm that can kill, repeat or block a job."""

    __slots__ = ()
