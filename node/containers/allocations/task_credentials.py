"""Give a task with `--api-access` a socket to its node's agent, and a token that acts as the job's owner.

The token is random and exists only in this node's memory and in the container's environment. It is therefore valid on
no other node, and needs no revocation: it ends with the attempt.
"""

import hashlib
import secrets
from dataclasses import replace
from pathlib import Path

from node.containers.runtime.spec import ContainerSpec, VolumeMount
from node.host.mounts.volumes import VolumeRoot
from node.security.tokens import TASK_PREFIX
from scheduler.model.task import Allocation

TARGET = "/run/fofoca-task"
_TOKEN = "FOFOCA_TOKEN"  # noqa: S105 (the name of a variable)


class TaskCredentials:
    """The tokens of one node's running tasks. `socket` is alone in its directory, which containers mount."""

    def __init__(self, socket: Path, *, mounted: bool) -> None:
        self._socket = socket.absolute()
        self._mounted = mounted
        self._owners: dict[bytes, str] = {}
        self._hashes: dict[str, bytes] = {}

    def add(self, spec: ContainerSpec, allocation: Allocation) -> ContainerSpec:
        """Return the spec with the socket and a new token, if the job requests them."""
        if not _needs_token(allocation):
            return spec
        directory = self._socket.parent
        files = spec.files
        if self._mounted:
            root = VolumeRoot("api", directory.parent)
            mount = VolumeMount(root, owner="", folder=directory.name, target=TARGET, writable=False)
            directory = Path(TARGET)
            files = replace(files, volumes=(*files.volumes, mount))
        variables = {
            "FOFOCA_API": f"unix://{directory / self._socket.name}",
            _TOKEN: TASK_PREFIX + secrets.token_hex(32),
        }
        spec = replace(spec, files=files, env=tuple({**dict(spec.env), **variables}.items()))
        self.adopt(spec, allocation)
        return spec

    def adopt(self, spec: ContainerSpec, allocation: Allocation) -> None:
        """Accept the token in a container's spec, which an earlier agent may have created."""
        if _needs_token(allocation) and (token := dict(spec.env).get(_TOKEN)):
            self.revoke(spec.name)
            self._hashes[spec.name] = _hash(token)
            self._owners[_hash(token)] = allocation.owner

    def revoke(self, container: str) -> None:
        token_hash = self._hashes.pop(container, None)
        if token_hash is not None:
            self._owners.pop(token_hash, None)

    def owner_of(self, token: str) -> str | None:
        """Return the owner of the running task that has this token, or None."""
        return self._owners.get(_hash(token))


def _needs_token(allocation: Allocation) -> bool:
    """Return whether a task gets a token. The kernel already identifies a job that runs as its owner's account."""
    job = allocation.spec
    return job.security.api_access and (job.user is None or job.user.name != allocation.owner)


def _hash(token: str) -> bytes:
    """Return a token's key. The time of a lookup by the token itself could reveal a part of it."""
    return hashlib.sha256(token.encode(errors="replace")).digest()
