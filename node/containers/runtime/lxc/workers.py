"""Gives each worker of a range a kept container to run its tasks in."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from node.containers.runtime import launcher
from node.containers.runtime.errors import UnsupportedError
from node.containers.runtime.lxc import exec_failure
from node.containers.runtime.lxc.warm_containers import KeptContainers
from node.containers.runtime.protocol import Exit
from node.containers.runtime.spec import DEFAULT_PATH, ContainerSpec
from node.containers.runtime.workers import Orders, Workers


def guest_files(spec: ContainerSpec) -> Mapping[str, bytes]:
    """Return what a supervisor has to give a kept container, to have it run a task."""
    argv, env, files = spec.argv, spec.env, {}
    if spec.session is not None:
        argv, env = (launcher.PROGRAM, "run", launcher.ORDERS), ()
        files["session"] = launcher.orders(spec, spec.session)
    usual = {"PATH": DEFAULT_PATH, **dict(env), "container": "lxc"}  # as LXC gives it to all
    return {**files, "command": launcher.command(argv, usual)}


class KeptWorkers(Workers):
    """`orders`: those of a supervisor whose task is in a kept container."""

    need_containers = True

    def __init__(
        self, containers: Path, program: Sequence[str], kept: KeptContainers, orders: Callable[[ContainerSpec], Orders]
    ) -> None:
        super().__init__(containers, program)
        self._kept = kept
        self._orders = orders

    def files(self, spec: ContainerSpec) -> Mapping[str, bytes]:
        return guest_files(spec)

    async def enter(self, spec: ContainerSpec) -> Orders:
        if not spec.reuse or not await self._kept.enter(spec, short=True):
            raise UnsupportedError("lxc", ("reuse",))
        return self._orders(replace(spec, within=self._kept.container_of(spec.name)))

    def worked(self, name: str, ran_s: float, next_look_s: float) -> None:
        self._kept.ran(name, ran_s, next_look_s)

    def leave(self, name: str, *, tidy: bool) -> None:
        if not tidy:
            self._kept.changed(name)
        self._kept.forget(name)

    def hand_over(self, name: str, container: str) -> None:
        self._kept.hand_over(name, container)

    def explain(self, spec: ContainerSpec, ending: Exit) -> Exit:
        not_executed = ending.exit_code == exec_failure.NOT_EXECUTED
        return exec_failure.explain_exec_failure(spec, ending) if not_executed else ending
