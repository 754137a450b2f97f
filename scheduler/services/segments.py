"""Decide which of one owner's tasks cannot connect to each other, by the rules of Docker's networks.

Outside projects, an owner's tasks reach each other. A project's task is reached only through a shared network (segment)
or a published port. A project that an earlier release has deployed can lack both its segments and its isolation.
"""

from __future__ import annotations

from scheduler.model.job import JobSpec


def is_restricted(spec: JobSpec) -> bool:
    return bool(spec.networking.segments or spec.networking.isolated)


def share_network(first: JobSpec, second: JobSpec) -> bool:
    return not set(first.networking.segments).isdisjoint(second.networking.segments)


def are_separated(first: JobSpec, second: JobSpec) -> bool:
    first_network = first.networking
    second_network = second.networking
    if share_network(first, second):
        return False
    if first.project and first.project == second.project:
        # A service without segments may have been deployed before its project had networks.
        return bool(first_network.segments and second_network.segments)
    return bool(first_network.isolated or second_network.isolated)
