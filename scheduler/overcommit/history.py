"""Serialize a node's learned usage model: in full for its ledger, and as a digest for other nodes.

The digest contains the node's daily profile and the usage of the groups of relatives that ran here most recently. New
nodes start from it, and other nodes can predict a task's usage without having run it. Both formats are small, and are
extended only by appending fields.
"""

from collections import OrderedDict, deque
from collections.abc import Iterable
from statistics import fmean

import msgspec

from scheduler.model.errors import BadMessage
from scheduler.model.resources import MIB
from scheduler.overcommit.cpu_peak import HOURS, DailyProfile, HourlyLoad
from scheduler.overcommit.memory_peak import GroupPeak, Growth, Peak
from scheduler.overcommit.node import NodeOvercommit
from scheduler.overcommit.relatives import Level

GOSSIP_KEY = "use"
DIGEST_BYTES_MAX = 640
DIGEST_RELATIVES_MAX = 32
DIGEST_STEPS_MIN = 12.0
"""Relatives that were observed for less than an hour are omitted from the digest."""
PROFILES_MAX = 32


class Relative(msgspec.Struct, frozen=True, array_like=True):
    """The typical usage of one task in a group of relatives: mean daily CPU and peak memory (0 if unknown)."""

    name: int
    cpu_milli: int
    memory_mib: int


class Digest(msgspec.Struct, frozen=True, array_like=True):
    """The gossiped summary of a node's model: its `DailyProfile` in thousandths, and some groups of relatives."""

    share: int
    hours: tuple[int, ...]
    variance: int
    worst: int
    relatives: tuple[Relative, ...] = ()


class _Task(msgspec.Struct, frozen=True, array_like=True):
    key: str
    used: float
    busy: float
    memory: tuple[float, float, int]
    high: float = 0.0


class _Relative(msgspec.Struct, frozen=True, array_like=True):
    name: int
    used: float
    busy: float
    memory: tuple[float, int]


class History(msgspec.Struct, frozen=True, omit_defaults=True):
    """The persisted usage model, which a restarted agent continues from."""

    steps: int
    lent_days: float
    share: float
    variance: float
    margin: float
    busiest: float
    beyond: float
    memory_margin: float
    hours: tuple[tuple[float, int], ...]
    peaks: tuple[float, ...]
    tasks: tuple[_Task, ...] = ()
    relatives: tuple[_Relative, ...] = ()
    ended: tuple[tuple[int, int], ...] = ()
    leaving: float = 0.0
    usual_busy: float = 1.0


_decode_history = msgspec.msgpack.Decoder(History).decode
_decode_digest = msgspec.msgpack.Decoder(Digest).decode
_encode = msgspec.msgpack.Encoder().encode


def encode_history(node: NodeOvercommit) -> bytes:
    """Serialize a node's whole usage model. Task keys are converted to strings."""
    cpu = node.cpu
    memory = node.memory
    tasks = (
        _Task(str(key), level.used, level.busy, _growth(memory.tasks.get(key, Growth())), node.peak_cores.get(key, 0.0))
        for key, level in cpu.levels.tasks.items()
    )
    relatives = (
        _Relative(name, level.used, level.busy, _group_peak_fields(memory.relatives.get(name, GroupPeak())))
        for name, level in cpu.levels.relatives.items()
    )
    return _encode(
        History(
            steps=cpu.steps,
            lent_days=cpu.borrowed_days,
            share=cpu.share,
            variance=cpu.variance,
            margin=cpu.margin,
            leaving=cpu.departure_rate,
            usual_busy=cpu.usual_busy,
            busiest=cpu.busiest,
            beyond=cpu.excess_cores,
            memory_margin=memory.margin,
            hours=tuple((hour.busy, hour.steps) for hour in cpu.hours),
            peaks=tuple(round(peak, 4) for peak in cpu.peaks),
            tasks=tuple(tasks),
            relatives=tuple(relatives),
            ended=tuple((round(peak.peak), round(peak.request)) for peak in memory.ended),
        )
    )


def restore_history(node: NodeOvercommit, value: bytes) -> None:
    """Load the output of `encode_history` into `node`. Raises msgspec.DecodeError if it is malformed."""
    history = _decode_history(value)
    cpu = node.cpu
    memory = node.memory
    cpu.steps = history.steps
    cpu.borrowed_days = history.lent_days
    cpu.share = history.share
    cpu.variance = history.variance
    cpu.margin = history.margin
    cpu.busiest = history.busiest
    cpu.excess_cores = history.beyond
    cpu.departure_rate = history.leaving
    cpu.usual_busy = history.usual_busy
    memory.margin = history.memory_margin
    cpu.hours = [HourlyLoad(busy, steps) for busy, steps in history.hours[:HOURS]]
    cpu.peaks = list(history.peaks)
    cpu.levels.tasks = {task.key: Level(task.used, task.busy) for task in history.tasks}
    cpu.levels.relatives = OrderedDict(
        (relative.name, Level(relative.used, relative.busy)) for relative in history.relatives
    )
    node.peak_cores = {task.key: task.high for task in history.tasks}
    memory.tasks = {task.key: Growth(*task.memory) for task in history.tasks}
    memory.ended.extend(Peak(*pair) for pair in history.ended)
    group_peaks = ((relative.name, GroupPeak(*relative.memory)) for relative in history.relatives)
    memory.relatives = OrderedDict((name, group) for name, group in group_peaks if group.steps)


def _growth(growth: Growth) -> tuple[float, float, int]:
    return growth.peak, growth.before, growth.steps


def _group_peak_fields(group: GroupPeak) -> tuple[float, int]:
    return group.peak, group.steps


def encode_digest(node: NodeOvercommit) -> bytes | None:
    """Encode a summary of this node's usage model for other nodes, or return None if no task has used CPU here yet.

    The summary includes as many groups of similar tasks as fit, the most recent first.
    """
    day = node.cpu.daily_profile()
    levels = node.cpu.levels.relatives
    memory = node.memory.relatives
    hours = tuple(round(busy * 1000) for busy in day.hours)
    if not any(hours):
        return None
    relatives = []
    for name, level in reversed(levels.items()):
        if level.busy >= DIGEST_STEPS_MIN:
            cpu_milli = round(level.mean * node.cpu.usual_busy * 1000)
            peak_mib = round(memory[name].peak / MIB) if name in memory else 0
            relatives.append(Relative(name, cpu_milli, peak_mib))
    digest = Digest(
        round(day.share * 1000),
        hours,
        round(day.variance * 1000),
        round(day.worst * 1000),
        tuple(relatives[:DIGEST_RELATIVES_MAX]),
    )
    return _encode(digest)


def decode_digest(value: bytes) -> Digest:
    """Decode the summary of another node's usage model. Raises BadMessage if it is malformed."""
    if len(value) > DIGEST_BYTES_MAX:
        raise BadMessage(f"The usage digest is {len(value)} bytes, which exceeds the limit of {DIGEST_BYTES_MAX}.")
    try:
        digest = _decode_digest(value)
    except msgspec.MsgspecError as error:
        raise BadMessage(f"Cannot decode the usage digest: {error}") from error
    if len(digest.hours) != HOURS or min(digest.hours) < 0 or max(digest.hours) <= 0:
        raise BadMessage("The usage digest has no valid daily profile.")
    return digest


class PeerProfiles:
    """The most recent daily profiles received from other nodes, up to a fixed number."""

    def __init__(self) -> None:
        self._profiles: deque[DailyProfile] = deque(maxlen=PROFILES_MAX)

    def merge(self, node: NodeOvercommit, digest: Digest) -> None:
        """Merge the summary of another node's usage model into the local model `node`."""
        node.cpu.levels.merge_peer_levels({relative.name: relative.cpu_milli / 1000 for relative in digest.relatives})
        node.memory.merge_peer_peaks(
            {relative.name: relative.memory_mib * MIB for relative in digest.relatives if relative.memory_mib}
        )
        self._profiles.append(
            DailyProfile(
                digest.share / 1000,
                tuple(busy / 1000 for busy in digest.hours),
                digest.variance / 1000,
                digest.worst / 1000,
            )
        )
        self.seed(node)

    def seed(self, node: NodeOvercommit) -> None:
        """Initialize a usage model that has no observations yet with the other nodes' mean daily CPU pattern."""
        if self._profiles and not node.cpu.steps:
            node.cpu.initialize_from(mean_profile(self._profiles))


def mean_profile(days: Iterable[DailyProfile]) -> DailyProfile:
    """Return the mean of several daily profiles, with the highest of their worst-case ratios."""
    profiles = list(days)
    busy_by_hour = zip(*(day.hours for day in profiles), strict=True)
    return DailyProfile(
        share=fmean(day.share for day in profiles),
        hours=tuple(map(fmean, busy_by_hour)),
        variance=fmean(day.variance for day in profiles),
        worst=max(day.worst for day in profiles),
    )
