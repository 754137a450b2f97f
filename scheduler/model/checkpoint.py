"""The checkpoints of `--checkpoint-every` and `--resume`, as nodes report them and as home nodes record them."""

import msgspec

QUIET_S = 5.0


def quiet_s(interval_s: float) -> float:
    """Return how long artifacts must stay closed and unchanged before they count as a complete checkpoint."""
    return min(QUIET_S, interval_s / 2) or QUIET_S


class Checkpoint(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """An archive with a complete set of a task's artifacts."""

    digest: str
    attempt: int
    stored_unix_s: float
    is_result: bool = False
    """Whether the archive was stored at the attempt's exit. It then expires like all artifacts."""


class CheckpointReport(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The state of a running attempt's checkpoints. It is a part of its condition, and then of its result."""

    latest: Checkpoint | None = None
    """The attempt's newest checkpoint that has all its copies."""
    since_unix_s: float = 0.0
    until_unix_s: float = 0.0
    """The period in which the artifacts equalled `latest`, or were not yet written. Only gangs extend it."""
    earlier: tuple[str, ...] = ()
    """The digests of the preceding checkpoints, whose reports the home node may have missed."""
    problem: str = ""
    """The reason why a checkpoint is due but has not been stored."""
    number: int = 0
    """How often the attempt had written the files of `latest`, or 0 if that is unknown."""
    checked_unix_s: float = 0.0
    """A time that rank 0 advances, because only its reports make the home node compare the ranks."""
    warning: str = ""
    """The latest explanation for a missed checkpoint. Each new one becomes an event."""
    is_minor: bool = False
    """Whether the attempt has only written a few bytes once, and in place. They can be a log as well as a save."""
