"""Give each worker of a range a warm container in which to run its tasks, or a template for new containers."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Protocol

from node.containers.runtime import launcher
from node.containers.runtime.errors import UnsupportedError
from node.containers.runtime.lxc import exec_failure
from node.containers.runtime.lxc.launch import Launches
from node.containers.runtime.lxc.warm_containers import WarmContainers
from node.containers.runtime.protocol import Exit
from node.containers.runtime.spec import DEFAULT_PATH, ContainerSpec
from node.containers.runtime.workers import Directives, Template, Workers


def guest_files(spec: ContainerSpec) -> Mapping[str, bytes]:
    """Return the files that a supervisor passes to a warm container to run a task."""
    argv = spec.argv
    env = spec.env
    files = {}
    if spec.session is not None:
        argv = (launcher.PROGRAM, "run", launcher.SESSION_FILE)
        env = ()
        files["session"] = launcher.encode_session(spec, spec.session)
    environment = {"PATH": DEFAULT_PATH, **dict(env), "container": "lxc"}  # as LXC sets it
    return {**files, "command": launcher.encode_command(argv, environment)}


class ContainerSource(Protocol):
    """The methods of the runtime that its workers need."""

    launches: Launches

    def template_unsupported_reason(self, spec: ContainerSpec) -> str: ...
    async def make_template(self, spec: ContainerSpec) -> Template: ...


class LxcWorkers(Workers):
    """Runs workers in warm containers, or with a template if their tasks do not share containers."""

    need_containers = True

    def __init__(
        self,
        containers: Path,
        program: Sequence[str],
        warm: WarmContainers,
        runtime: ContainerSource,
    ) -> None:
        super().__init__(containers, program)
        self._warm = warm
        self._runtime = runtime

    def template_unsupported_reason(self, spec: ContainerSpec) -> str:
        return self._runtime.template_unsupported_reason(spec)

    async def make_template(self, spec: ContainerSpec) -> Template:
        return await self._runtime.make_template(spec)

    def files(self, spec: ContainerSpec) -> Mapping[str, bytes]:
        return guest_files(spec)

    async def enter(self, spec: ContainerSpec) -> Directives:
        if not spec.reuse or not await self._warm.enter(spec, short=True):
            raise UnsupportedError("lxc", ("reuse",))
        return self._runtime.launches.directives(replace(spec, within=self._warm.container_of(spec.name)))

    def record_run(self, name: str, ran_s: float, next_poll_s: float) -> None:
        self._warm.record_run(name, ran_s, next_poll_s)

    def leave(self, name: str, *, clean: bool) -> None:
        if not clean:
            self._warm.retire(name)
        self._warm.forget(name)

    def hand_over(self, name: str, container: str) -> None:
        self._warm.hand_over(name, container)

    def explain(self, spec: ContainerSpec, exit_: Exit) -> Exit:
        if exit_.exit_code != exec_failure.NOT_EXECUTED:
            return exit_
        return exec_failure.explain_exec_failure(spec, exit_)
