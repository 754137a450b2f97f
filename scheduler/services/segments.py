"""Decide which of one owner's tasks cannot connect to each other, by the rules of Docker's networks.

An owner's tasks reach each other by default. A project's services that list networks (segments) must share one, and an
isolated project is reached from outside only through a shared segment or a published port.
"""

from __future__ import annotations

from scheduler.model.job import JobSpec


def is_restricted(spec: JobSpec) -> bool:
    return bool(spec.networking.segments or spec.networking.isolated)


def are_separated(first: JobSpec, second: JobSpec) -> bool:
    first_network = first.networking
    second_network = second.networking
    if not set(first_network.segments).isdisjoint(second_network.segments):
        return False
    if first.project and first.project == second.project:
        # A service without segments may have been deployed before its project had networks.
        return bool(first_network.segments and second_network.segments)
    return bool(first_network.isolated or second_network.isolated)
