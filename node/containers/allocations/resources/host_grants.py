"""Grants jobs of this host's own users their ids, their files and the folders that the operator names.

Owns the step from a job's words (`script`, `user`, the image `host`) to a container's. Accounts that differ from those
of the job's home are refused here, by name. May not know: runtimes.
"""

from __future__ import annotations

import os
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace

import msgspec
import trio

from node.base.config.host import HostSection
from node.base.host.accounts import Accounts
from node.base.host.public_programs import PROGRAMS_DIRECTORY
from node.containers.allocations.container_spec import runs_script
from node.containers.allocations.resources.allowances import NotAllowed
from node.containers.allocations.slurm_variables import default_output, file_values
from node.containers.runtime.launcher import AGENT_DIRECTORY
from node.containers.runtime.spec import ContainerSpec, Feature, HostFolders, Session
from scheduler.model.spec.networking import HOST_NETWORK
from scheduler.model.spec.script import Script, expand_file_pattern
from scheduler.model.spec.user import HOST, HOST_IMAGE
from scheduler.model.task import Allocation

UNLIMITED_S = 365 * 86_400
"""The end time that a job without a time limit is given, as Slurm does."""
SCRIPT_CALL = "job.script"
"""Asks a job's home for its script, by the job's id."""


class HostGrants(msgspec.Struct, frozen=True):
    """The grants of one node. `agent`: the folder of the agent's socket for users of this host; "": there is none."""

    node: str
    settings: HostSection
    accounts: Accounts
    fetch: Callable[[str, int], Awaitable[str]]
    """Returns the text of a job's script from its home; PeerError."""
    agent: str = ""

    async def add(self, spec: ContainerSpec, allocation: Allocation) -> ContainerSpec:
        """Return the spec with what the job has of this host; NotAllowed, OtherAccount."""
        user, script = allocation.spec.user, allocation.spec.script or Script()
        system = allocation.spec.image == HOST_IMAGE
        text = await self.fetch(allocation.home, allocation.id.job) if script.text_at_home else script.text
        if user is None:
            if system:
                raise NotAllowed("the image `host` requires a local account (submit on a node, without a token)")
            return replace(spec, script=text) if text else spec
        if not self.accounts.is_recently_verified(user):
            await trio.to_thread.run_sync(self.accounts.verify, user)
        if system and not self.settings.files:
            raise NotAllowed("this node does not allow jobs to use the host's file system (host.files)")
        network = allocation.spec.network == HOST_NETWORK
        if network and not self.settings.network:
            raise NotAllowed("this node does not allow jobs to use the host's network (host.network)")
        return replace(
            spec,
            env=self._environment(spec, allocation),
            user=(0, 0),  # whatever user the image names: this is the session's user
            groups=(),
            hostname=allocation.spec.networking.hostname or (self.node if system else spec.hostname),
            host_network=network,
            script=text,
            workdir=script.directory or user.home,
            host_folders=HostFolders(system, self.settings.writable, self.agent),
            session=self.session(allocation),
            tmpfs_bytes=0,
        )

    def _environment(self, spec: ContainerSpec, allocation: Allocation) -> tuple[tuple[str, str], ...]:
        """Add what all jobs have here, below what they bring, and when it starts and has to end. Let the job's own
        commands find this node's agent, and the programs to ask it with."""
        variables = {**dict(each.split("=", 1) for each in self.settings.environment), **dict(spec.env)}
        if allocation.spec.script is not None:
            start_s, limit_s = int(time.time()), allocation.spec.time_limit_s or UNLIMITED_S
            variables |= {"SLURM_JOB_START_TIME": str(start_s), "SLURM_JOB_END_TIME": str(start_s + int(limit_s))}
        if not self.agent:
            return tuple(variables.items())
        path = f"{AGENT_DIRECTORY}/{PROGRAMS_DIRECTORY}{os.pathsep}{variables.get('PATH', '')}"
        return tuple({**variables, "PATH": path, "FOFOCA_API": f"unix://{AGENT_DIRECTORY}/api.sock"}.items())

    def session(self, allocation: Allocation) -> Session | None:
        """Return a task's user of this host with its files; None for one without."""
        user, script = allocation.spec.user, allocation.spec.script or Script()
        if user is None:
            return None
        directory, values = script.directory or user.home, file_values(allocation, self.node)

        def path(pattern: str) -> str:
            return os.path.join(directory, expand_file_pattern(pattern, values)) if pattern else ""

        output = script.stdout or (default_output(allocation) if script.has_text else script.stderr)
        if not runs_script(allocation):
            script, output = Script(umask=script.umask), ""
        return Session(
            uid=user.uid,
            gid=user.gid,
            groups=user.groups,
            umask=script.umask,
            stdin=path(script.stdin),
            stdout=path(output),
            stderr=path(script.stderr),
            append=script.append,
            label=f"JOB {values['j']} ON {self.node}" if output else "",
        )

    def labels(self, features: frozenset[Feature]) -> dict[str, str]:
        """Return what to advertise, a list parted by commas."""
        users = "session" in features and self.settings.users != ()
        supported = {
            "files": users and self.settings.files,
            "network": users and self.settings.network,
            "scripts": "script" in features,
            "users": users,
        }
        text = ",".join(name for name, offered in supported.items() if offered)
        return {HOST: text} if text else {}
