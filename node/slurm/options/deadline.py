"""Translate --deadline and --time-min to a job's queueing options. The job's home node enforces them."""

from __future__ import annotations

import time
from collections.abc import Mapping

from node.base.errors import InvalidValue
from node.slurm.syntax import parse_time

TIME_MIN_DEFAULT_S = 60.0
"""As in Slurm, a job without --time can start until a minute before its deadline."""


def deadline_fields(options: Mapping[str, str]) -> dict[str, float]:
    """Return the fields of `queueing`. Raises InvalidValue."""
    if "deadline" not in options:
        return {}
    from node.base.notation.timestamps import parse_timestamp  # imported lazily: rarely needed

    fields = {"deadline_unix_s": parse_timestamp(options["deadline"], "deadline", time.time())}
    limit_s = parse_time(options.get("time", "0"))
    time_min_s = parse_time(options.get("time-min", "0"), "time-min")
    if limit_s and time_min_s and time_min_s > limit_s:
        raise InvalidValue("time-min", options["time-min"], "Use at most the value of --time.")
    if time_min_s or not limit_s:
        fields["time_min_s"] = time_min_s or TIME_MIN_DEFAULT_S
    return fields
