"""The totals of resource usage, as a ledger and the cluster store hold them."""

from collections.abc import Mapping
from operator import add

import msgspec

from scheduler.model.resources import Resources
from scheduler.model.settings import BILLING


class UsageTotals(msgspec.Struct, frozen=True, gc=False, array_like=True, omit_defaults=True):
    """Usage totals of attempts.

    The `_ms` fields are run time, reserved core time, charged core time and CPU time.
    """

    attempts: int = 0
    succeeded: int = 0
    run_ms: int = 0
    core_ms: int = 0
    memory_mib_s: int = 0
    charged_ms: int = 0
    cpu_ms: int = 0
    extra_ms: tuple[tuple[str, int], ...] = ()
    """The reserved time of each custom resource, such as GPU milliseconds."""

    def __add__(self, other: UsageTotals) -> UsageTotals:
        *own_counters, extra = msgspec.structs.astuple(self)
        *other_counters, other_extra = msgspec.structs.astuple(other)
        if other_extra:
            extra = (Resources(extra=extra) + Resources(extra=other_extra)).extra
        return UsageTotals(*map(add, own_counters, other_counters), extra_ms=extra)  # type: ignore[misc]

    def budget_amounts(self) -> dict[str, float]:
        """Return the usage of each resource, in the units of budgets (see `settings/quotas.py`)."""
        extra = {name: used_ms / 1000 for name, used_ms in self.extra_ms}
        return {"cpu": self.core_ms, "memory": self.memory_mib_s, BILLING: self.charged_ms, **extra}


DayRows = dict[str, UsageTotals]
"""The totals of one day, by their keys in the ledger."""
decode_rows = msgspec.msgpack.Decoder(DayRows).decode


def encode_rows(rows: Mapping[str, UsageTotals | msgspec.Raw]) -> bytes:
    return msgspec.msgpack.encode(rows)


class UsageDay(msgspec.Struct, frozen=True):
    """The copy of one ledger's totals for one day."""

    timelines: tuple[str, ...]
    """The IDs of the ledger's timelines, which identify the ledger."""
    encoded_rows: msgspec.Raw = msgspec.field(name="rows")
    """`DayRows`. Every node has the copies of all ledgers, which would take ten times the memory as objects."""

    def __post_init__(self) -> None:
        self.rows()  # The store reports an invalid copy only if its decoding fails.

    def rows(self) -> DayRows:
        return decode_rows(self.encoded_rows)
