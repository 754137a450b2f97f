"""Mark the notes of an import that an operator must read first."""


class Hazard(str):
    """A note about a difference from Slurm that can kill, repeat or block a job."""

    __slots__ = ()


class Loss(Hazard):
    """A hazard that can kill or repeat a job, or run it without a part of its set-up. An import needs consent to it."""

    __slots__ = ()
