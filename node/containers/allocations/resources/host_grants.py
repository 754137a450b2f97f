"""Give the jobs of host users their ids, the host's files, and the directories that the operator allows.

This module translates a job's `script`, `user` and the image `host` into container settings. It rejects a job whose
account on this host differs from the account on the job's home node.
"""

import os
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from pathlib import PurePosixPath

import msgspec
import trio

from fofoca.sync_manifest import MANIFEST
from node.base import lab_hints
from node.config.host import HOME_DIRECTORIES, LOGIN, SANDBOX, HostSection
from node.containers.allocations.resources.allowances import NotAllowed
from node.containers.allocations.slurm_variables import default_output, file_values
from node.containers.runtime import login_profile
from node.containers.runtime.launcher import AGENT_DIRECTORY
from node.containers.runtime.spec import ContainerSpec, Feature, HostFolders, Login, Session
from node.host.accounts import Accounts, with_primary_group
from node.host.devices.login_devices import rules_without
from node.host.devices.shared_devices import shared_devices
from node.host.mounts.shared_directory import ENVIRONMENT_VARIABLES
from node.host.public_programs import PROGRAMS_DIRECTORY
from node.peers.method import DECIMAL, TEXT, Method
from scheduler.model.file_patterns import expand_file_pattern, is_shared_file
from scheduler.model.gang_members import runs_script
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.spec.networking import HOST_NETWORK, SHARED, Networking
from scheduler.model.spec.script import Script
from scheduler.model.spec.transfers import WORK_TARGET
from scheduler.model.spec.user import HOST, HOST_IMAGE, PLAIN_SCRIPTS, SCRIPTS, HostUser
from scheduler.model.task import Allocation

UNLIMITED_S = 365 * 86_400
"""The time limit that is reported to a job without one, as in Slurm."""
ISOLATION_VARIABLE = "FOFOCA_ISOLATION"
MPI_OVER_IPV4 = {"OMPI_MCA_btl_tcp_disable_family": "6", "UCX_TCP_AF_PRIO": "inet"}
"""Keeps Open MPI and UCX off the containers' IPv6 addresses, which nodes with IPv4 addresses do not route.

See node/network/hidden_addresses.py for the IPv4 addresses of the bridges.
"""
SCRIPT_CALL = Method("job.script", DECIMAL, TEXT)
"""The RPC that fetches a job's script from its home node, by job id."""


class HostGrants(msgspec.Struct, frozen=True):
    """One node's settings for host users.

    `agent` is the directory of the agent's socket for them, or "" if there is none.
    """

    node: str
    settings: HostSection
    accounts: Accounts
    fetch: Callable[[str, int], Awaitable[str]]
    """Returns the text of a job's script from its home node. Raises PeerError on failure."""
    agent: str = ""
    allow_devices: Callable[[Sequence[str]], None] = lambda _: None
    """Lets the runtime grant devices, given their cgroup rules."""
    assignable: Callable[[], Collection[str]] = tuple
    """Returns the numbers of the devices that only the jobs which request them may use."""
    has_unrouted_ipv6: bool = False
    """Whether containers have IPv6 addresses that other nodes cannot reach."""
    commands_installed: trio.Event | None = None
    """Set once the agent has tried to install commands such as `srun`, which are missing after a reboot."""

    async def add(self, spec: ContainerSpec, allocation: Allocation) -> ContainerSpec:
        """Return the spec with the job's script, host user and host access added.

        Raises NotAllowed, AccountMismatch or DevicesUnavailable.
        """
        user = allocation.spec.user
        script = allocation.spec.script or Script()
        uses_host_image = allocation.spec.image == HOST_IMAGE
        if script.text_at_home:
            text = await self.fetch(allocation.home, allocation.id.job)
        else:
            text = script.text
        if user is None:
            if uses_host_image:
                raise NotAllowed("the image `host` requires a local account (submit on a node, without a token)")
            if allocation.spec.script and not allocation.spec.image:  # a plain process in the submitter's directory
                return replace(spec, script=text, workdir=script.directory or spec.workdir, umask=script.umask)
            return replace(spec, script=text) if text else spec
        await self._local_account(user)  # raises if the account differs on this host
        if uses_host_image and not self.settings.files:
            raise NotAllowed("this node does not allow jobs to use the host's file system (host.files)")
        uses_host_network = allocation.spec.network == HOST_NETWORK
        if uses_host_network and not self.settings.allows_network:
            raise NotAllowed("this node does not allow jobs to use the host's network (host.network)")
        if self.commands_installed is not None and not self.commands_installed.is_set():
            await self.commands_installed.wait()
        writable = self.settings.writable
        if devices := shared_devices(self.settings.devices, user, host_network=uses_host_network):
            self.allow_devices([device.rule for device in devices])
        default_hostname = self.node if uses_host_image else spec.hostname
        directories = HOME_DIRECTORIES if writable is None else writable
        folders = HostFolders(uses_host_image, directories, self.agent, remote_writable=writable is None)
        is_of_administrator = user.uid == self.settings.admin_uid and user.name != allocation.owner
        if uses_host_image and is_of_administrator and lab_hints.shares_files():
            environments = (value for name, value in spec.env if name in ENVIRONMENT_VARIABLES)
            folders = replace(folders, shared=(script.directory, *environments))
        return replace(
            spec,
            env=self._environment(spec, allocation),
            user=(0, 0),  # the session's user replaces the image's
            groups=(),
            hostname=allocation.spec.networking.hostname or default_hostname,
            host_network=uses_host_network,
            script=text,
            workdir=script.directory or _default_directory(user.home),
            host_folders=folders,
            session=self.session(allocation),
            tmpfs_bytes=0,
            limits=replace(spec.limits, devices=devices),
        )

    async def _local_account(self, user: HostUser) -> HostUser:
        account = self.accounts.recently_verified(user)
        if account is not None:
            return account
        return await trio.to_thread.run_sync(self.accounts.verify, user)

    async def isolate(self, spec: ContainerSpec, allocation: Allocation) -> ContainerSpec:
        """Return a complete spec with the login profile, if the node and the job allow that.

        Raises AccountMismatch or OSError.
        """
        job = allocation.spec
        user = allocation.spec.user
        if not self.settings.is_login or user is None or spec.session is None:
            return spec
        # An administrator's token can borrow an account. The network is attached later, so the spec does not show it.
        is_own_account = user.name == allocation.owner
        has_plain_network = job.networking == Networking() and job.network != SHARED
        if job.security.sandbox or not (is_own_account and has_plain_network and login_profile.is_eligible(spec)):
            return spec
        account = with_primary_group(await self._local_account(user), user.gid)
        if assignable := self.assignable():
            rules = await trio.to_thread.run_sync(rules_without, assignable)
        else:
            rules = rules_without(())
        self.allow_devices(rules)
        return replace(
            spec,
            login=Login(rules),
            reuse_owner=allocation.owner if self.settings.reuse_containers and _may_follow_other_jobs(job) else "",
            user_base=0,
            session=replace(spec.session, gid=account.gid, groups=account.groups),
            env=tuple({**dict(spec.env), ISOLATION_VARIABLE: LOGIN}.items()),
        )

    def _environment(self, spec: ContainerSpec, allocation: Allocation) -> tuple[tuple[str, str], ...]:
        """Return the job's environment with this node's additions.

        These are the configured defaults, a script's start and end times, and the locations of the agent's socket and
        Fofoca's commands.
        """
        defaults = dict(variable.split("=", 1) for variable in self.settings.environment)
        variables = defaults | dict(spec.env)
        if self.has_unrouted_ipv6:
            variables = MPI_OVER_IPV4 | variables
        variables[ISOLATION_VARIABLE] = SANDBOX
        if allocation.spec.script is not None:
            start_s = int(time.time())
            limit_s = allocation.spec.time_limit_s or UNLIMITED_S
            variables |= {"SLURM_JOB_START_TIME": str(start_s), "SLURM_JOB_END_TIME": str(start_s + int(limit_s))}
        if not self.agent:
            return tuple(variables.items())
        path = f"{AGENT_DIRECTORY}/{PROGRAMS_DIRECTORY}{os.pathsep}{variables.get('PATH', '')}"
        return tuple({**variables, "PATH": path, "FOFOCA_API": f"unix://{AGENT_DIRECTORY}/api.sock"}.items())

    def session(self, allocation: Allocation) -> Session | None:
        """Return the `Session` for a task's host user, or None if the task has no host user."""
        user = allocation.spec.user
        script = allocation.spec.script or Script()
        if user is None:
            return None
        directory = script.directory or user.home
        values = file_values(allocation, self.node)

        files = allocation.spec.files
        is_copy = MANIFEST in files.artifacts

        def path(pattern: str, artifacts: Sequence[str] = ()) -> str:
            if not pattern:
                return ""
            name = expand_file_pattern(pattern, values)
            relative = PurePosixPath(os.path.normpath(name))
            is_inside = not relative.is_absolute() and ".." not in relative.parts
            # Any other file in a work directory would be deleted with it.
            if is_inside and (is_copy or any(_is_stored(relative, artifact) for artifact in artifacts)):
                return f"{WORK_TARGET}/{relative}"
            return os.path.join(directory, name)

        def output_path(pattern: str) -> str:
            is_written_elsewhere = values["n"] != "0" and is_shared_file(pattern)
            name = path(pattern, files.artifacts)
            return f"{name}.{values['n']}" if is_written_elsewhere else name

        output = script.stdout or (default_output(allocation) if script.has_text else script.stderr)
        if not runs_script(allocation):
            script = Script(umask=script.umask)
            output = ""
        return Session(
            uid=user.uid,
            gid=user.gid,
            groups=user.groups,
            umask=script.umask,
            stdin=path(script.stdin),
            stdout=output_path(output),
            stderr=output_path(script.stderr),
            append=script.append,
            writes_directly=self.settings.direct_output,
            may_omit_output=files.has_work_directory and not any(map(os.path.isabs, (output, script.stderr))),
            label=f"JOB {values['j']} ON {self.node}" if output else "",
        )

    def labels(self, features: frozenset[Feature]) -> dict[str, str]:
        """Return the label that advertises this node's host access, as a comma-separated list."""
        has_users = "session" in features and self.settings.users != ()
        supported = {
            "files": has_users and self.settings.files,
            "network": has_users and self.settings.allows_network,
            SCRIPTS: "script" in features and "rootfs" in features,
            PLAIN_SCRIPTS: "script" in features and "rootfs" not in features,
            "users": has_users,
        }
        text = ",".join(name for name, offered in supported.items() if offered)
        return {HOST: text} if text else {}


def _is_stored(path: PurePosixPath, artifact: str) -> bool:
    """Return whether an artifact's pattern matches a path or one of its parents."""
    parts = PurePosixPath(artifact).parts
    pairs = zip(path.parts, parts, strict=False)
    return len(parts) <= len(path.parts) and all(name == part or fnmatchcase(name, part) for name, part in pairs)


def _default_directory(home: str) -> str:
    """Return the directory of a job that requests none. Debian's accounts without a home, such as nobody, get /tmp."""
    return "/tmp" if home == "/nonexistent" else home  # noqa: S108 (private to the job)


def _may_follow_other_jobs(job: JobSpec) -> bool:
    """Return whether a job can run in the container of its owner's earlier jobs.

    A job that can exceed its memory request cannot, because the node changes the cap on its container.
    """
    is_single_script = job.is_batch_script and job.array is None and job.gang is None and not job.reuse
    is_burstable = job.limit.memory_bytes > job.request.memory_bytes
    return is_single_script and job.kind is not JobKind.SERVICE and not is_burstable
