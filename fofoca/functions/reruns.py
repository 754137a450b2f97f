"""Repeat a failed call, together with the failed calls that it needs."""

import concurrent.futures
from collections.abc import Mapping
from typing import Any

from fofoca.errors import InvalidArgument
from fofoca.functions.future import Future


def repeat_failed[Value](future: Future[Value], limits: Mapping[str, object]) -> Future[Value]:
    """Return the future of a call's latest repetition. `limits` apply to the calls that have failed themselves."""
    pending = [_latest(future)]
    expanded = set[Future[Any]]()
    settled = set[Future[Any]]()
    while pending:  # A chain of calls can be longer than the recursion limit.
        current = pending[-1]
        if current not in expanded and current not in settled:
            expanded.add(current)
            pending += map(_latest, current._needs)
            continue
        pending.pop()
        repeat = current._repeat
        original_needs = current._needs
        needs = [_latest(original_future) for original_future in original_needs]
        # A call is certain to fail if one that it needs had to be repeated, even if it has not finished yet.
        if current not in settled and (_has_failed(current) or needs != original_needs):
            if repeat is None:
                raise InvalidArgument("future", current.id, "It is from `attach`. Use future.job.rerun() instead.")
            current._repetition = repeat(needs, **limits) if needs == original_needs else repeat(needs)
        settled |= {current, _latest(current)}
    return _latest(future)


def _latest[Value](future: Future[Value]) -> Future[Value]:
    while future._repetition is not None:
        future = future._repetition
    return future


def _has_failed(future: Future[Any]) -> bool:
    """Return whether a call has failed. The failure of a dependent job can arrive before that of its cause."""
    if not future.done() and future._call.value.has_own_job and future.job.status().is_finished:
        concurrent.futures.wait([future])
    return future.done() and (future.cancelled() or future.exception() is not None)
