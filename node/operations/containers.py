"""Plan the operations on system containers. Each is a service of one instance whose root file system is a volume."""

import os
import re
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from cluster.operations import When
from fofoca.documents import ServiceDocument
from fofoca.routes import API
from node.base.errors import ApiProblem
from node.operations.program import (
    FAILED,
    Definition,
    Memo,
    Pause,
    Plan,
    Program,
    Step,
    call,
    problem,
    progress,
    result,
    reworded,
    user_name,
    warning,
    warnings_of,
)
from node.operations.services import RemoveService
from node.operations.volumes import (
    CopyVolume,
    DeleteVolume,
    MoveVolume,
    check_deletion,
    is_unavailable,
    require_node,
    volumes_of,
)
from scheduler.model.formatting import did_you_mean, format_size
from scheduler.model.job_warning import as_advice
from scheduler.model.system_container import container_of, describe_volume, root_volume_name, snapshot_volume_name

INIT = "/sbin/init"
STOP_GRACE_S = 60
POLL_S = 1.0
PLACEMENT_S = 20.0
SNAPSHOT_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}")
UNREACHABLE = "urn:fofoca:problem:node-unreachable"
UNAVAILABLE = "its node is unreachable or has lost its files"


class Container(msgspec.Struct, frozen=True, kw_only=True):
    """A system container.

    `state` is stopped, starting, running, stopping, down or failed. `started` is the desired state. `unavailable` is
    true if the container's node is unreachable or has lost its files.
    """

    name: str
    owner: str
    address: str
    image: str
    volumes: list[str]
    state: str
    started: bool
    snapshots: list[str]
    unavailable: bool
    unavailable_snapshots: list[str]
    node: str
    size_bytes: int | None


def list_containers(owner: str | None) -> Program[list[Container]]:
    """Return a user's containers, or by default all that the caller may see."""
    listed = yield from call(API.list_volumes(owner=owner))
    volumes = {(volume["owner"], volume["name"]): volume for volume in listed}
    containers = []
    for service in (yield from call(API.list_services(owner=owner))):
        name = root_volume_name(service["name"])
        if name not in service.get("volumes", ()):
            continue
        root = volumes.get((service["owner"], name))
        is_root_unavailable = root is not None and is_unavailable(root)
        prefix = snapshot_volume_name(service["name"], "")
        snapshots = [key[len(prefix) :] for user, key in volumes if user == service["owner"] and key.startswith(prefix)]
        unavailable_snapshots = [
            snapshot for snapshot in snapshots if is_unavailable(volumes[service["owner"], prefix + snapshot])
        ]
        state = _state(service)
        if state == "starting" and is_root_unavailable:
            state = "down"
        container = Container(
            name=service["name"],
            owner=service["owner"],
            address=service["address"],
            image=service["image"],
            volumes=service["volumes"],
            state=state,
            started=bool(service["replicas"]),
            snapshots=snapshots,
            unavailable=is_root_unavailable,
            unavailable_snapshots=unavailable_snapshots,
            node=root["node"] if root else "",
            size_bytes=root.get("size_bytes") if root else None,
        )
        containers.append(container)
    return containers


def find(name: str, owner: str | None) -> Program[Container]:
    user = yield from user_name(owner)
    listed = yield from list_containers(user)
    containers = {container.name: container for container in listed}
    if name not in containers:
        hint = f"{did_you_mean(name, containers)} Run `fofoca container ls`."
        raise problem(f"You have no container {name!r}.{hint}", "unknown-container", 404)
    return containers[name]


def _state(status: ServiceDocument) -> str:
    if status["replicas"]:
        if status["ready"]:
            return "running"
        return "starting" if status["version"] else "failed"
    if status["leaving"] or status["instances"]:
        return "stopping"
    return "stopped"


# --- Steps


class CreateContainer(Step, frozen=True):
    """Define a stopped container. With `like`, it inherits the definition of that container."""

    name: str
    body: Definition
    like: str | None = None

    @property
    def title(self) -> str:
        return f"create {self.name}"

    def send(self, plan: int | None = None) -> Program[ServiceDocument]:
        if self.like:
            return call(API.update_service(self.name, self.body, owner=self.owner, like=self.like, plan=plan))
        return call(API.deploy_service(self.name, self.body, owner=self.owner, plan=plan))

    def perform(self, memo: Memo) -> Program[None]:
        yield from warnings_of((yield from self.send()))
        root = (yield from volumes_of(self.owner)).get(root_volume_name(self.name))
        if root is None:
            try:
                plan = yield from call(API.update_service(self.name, {"replicas": 1}, owner=self.owner, plan=1))
                reason = plan.get("would_fail") or "check its resources and constraints"
            except ApiProblem as error:
                reason = str(error)
            yield API.remove_service(self.name, owner=self.owner)
            raise problem(f"Cannot create {self.name}, because no node can run it: {reason.rstrip('.')}.")
        yield result(f"{self.name}: created on {root['node']}")


class SetRunning(Step, frozen=True):
    """Start or stop a container, without waiting for it."""

    name: str
    running: bool

    @property
    def title(self) -> str:
        return f"{'start' if self.running else 'stop'} {self.name}"

    def perform(self, memo: Memo) -> Program[None]:
        earlier = yield from call(API.get_service(self.name, owner=self.owner))
        memo["earlier_jobs"] = [instance["job"] for instance in earlier["instances"]]
        # Shared volumes are checked when a user starts the container. A container that was running must start again.
        status = yield from call(
            API.scale_service(self.name, {"replicas": int(self.running)}, shared=1, owner=self.owner)
        )
        if self.running and not status["version"]:  # Its first start failed, so it has no version to run.
            yield API.restart_service(self.name, owner=self.owner)


class RefreshSecrets(Step, frozen=True):
    """Give a stopped container the current contents of its stored secrets."""

    name: str

    @property
    def title(self) -> str:
        return f"read the secrets of {self.name}"

    def perform(self, memo: Memo) -> Program[None]:
        status = yield from call(API.restart_service(self.name, owner=self.owner))
        yield from warnings_of(status)


class AwaitContainer(Step, frozen=True):
    """Wait for the effect of `SetRunning`. A container that exits at its start is stopped again.

    With `needs_room`, the step also fails if the container's node does not accept it soon.
    """

    name: str
    running: bool
    quiet: bool = False
    needs_room: bool = False

    @property
    def title(self) -> str:
        return f"wait for {self.name} to {'start' if self.running else 'stop'}"

    def perform(self, memo: Memo) -> Program[None]:
        name = self.name
        goal = "running" if self.running else "stopped"
        reported = {""}
        status = yield from call(API.get_service(name, owner=self.owner))
        placed_s = yield Pause(0)
        checked_s = placed_s
        while _state(status) != goal:
            if bool(status["replicas"]) != self.running:
                raise problem(f"The container {name} was {'stopped' if self.running else 'started'} meanwhile.", FAILED)
            if self.running:
                reason = yield from _exit_reason(status, memo["earlier_jobs"])
                if reason:
                    yield API.scale_service(name, {"replicas": 0}, owner=self.owner)
                    raise problem(f"The container {name} exited after its start: {reason}.", FAILED)
                activity = next((instance["reason"] for instance in status["instances"]), "")
            else:
                activity = ""
            now_s = yield Pause(0)
            if any(instance["node"] for instance in status["instances"]):
                placed_s = now_s
            if self.needs_room and now_s - placed_s > PLACEMENT_S:
                reason = activity or status["doing"]
                raise problem(f"The container {name} cannot start on its new node: {reason}.", FAILED)
            is_too_large = "--root-size" in activity and activity not in reported
            if self.running and (is_too_large or now_s - checked_s > PLACEMENT_S):
                yield from self._check_volumes()
                checked_s = now_s  # The check queries all nodes, so it must be rare.
            if activity not in reported:
                reported.add(activity)
                yield progress(f"{name}: {activity}")
            status = yield from call(
                API.get_service(name, wait_s=POLL_S, revision=status["revision"], owner=self.owner)
            )
        if not self.quiet:
            yield result(f"{name}: {goal}")

    def _check_volumes(self) -> Program[None]:
        """Raise ApiProblem if the container waits for a volume that is gone or too large."""
        status = yield from call(API.get_service(self.name, owner=self.owner))  # A long poll omits the definition.
        for name, volume in (yield from volumes_of(self.owner)).items():
            if name == root_volume_name(self.name) and (excess := describe_excess(status, volume.get("size_bytes"))):
                yield API.scale_service(self.name, {"replicas": 0}, owner=self.owner)
                raise problem(f"The container {self.name} cannot start: {excess}", FAILED)
            if name in status["volumes"] and (volume.get("lost") or volume.get("missing")):
                where = "on the removed host" if volume.get("lost") else "missing on"
                raise problem(
                    f"The container {self.name} cannot start: its volume {name} is {where} {volume['node']}. Run "
                    f"`fofoca volume restore {name}`, or give up the files with `fofoca volume rm --lost {name}`.",
                    FAILED,
                )


def root_limit_bytes(status: ServiceDocument) -> int | None:
    return status.get("definition", {}).get("files", {}).get("root_bytes") or None


def describe_excess(status: ServiceDocument, size_bytes: int | None) -> str:
    """Return the reason and the advice if a container's files exceed their limit, and otherwise ""."""
    limit_bytes = root_limit_bytes(status)
    if not limit_bytes or not size_bytes or size_bytes <= limit_bytes:
        return ""
    return (
        f"its files take {format_size(size_bytes)}, and its limit is {format_size(limit_bytes)}. "
        f"Run `fofoca service deploy {status['name']} --root-size SIZE`."
    )


def _exit_reason(status: ServiceDocument, earlier_jobs: Sequence[int]) -> Program[str]:
    """Return how a new instance of a container exited, or "" if none has."""
    if not status["version"]:
        return str(status["failed_reason"])
    for instance in status["instances"]:
        job_id = instance["job"]
        if job_id in earlier_jobs:
            continue
        job = yield from call(API.get_job(job_id))
        for attempt in job["tasks"][0]["previous"]:
            if attempt["result"] and attempt["result"].get("exit_code") is not None:
                return f"{attempt['reason']} (see `fofoca logs {job_id}`)"
    return ""


def _stop(name: str, owner: str | None) -> list[Step]:
    return [SetRunning(name, running=False, owner=owner), AwaitContainer(name, running=False, quiet=True, owner=owner)]


def _while_stopped(
    container: Container, action: str, steps: Sequence[Step], later: Sequence[Step] = ()
) -> Program[Plan]:
    """Plan to stop a container for some steps. If it was running, it is started again even if they fail."""
    name = container.name
    owner = container.owner
    if container.unavailable:
        raise problem(
            f"Cannot {action} the container {name}: {UNAVAILABLE}. Run `fofoca volume ls`.",
            status=503,
            type=UNREACHABLE,
        )
    if not container.started:
        return Plan([*_stop(name, owner), *steps, *later], [name])
    try:
        yield API.update_service(name, {}, plan=1, owner=owner)
    except ApiProblem as error:
        raise reworded(error, f"Cannot stop {name}, because it could not be started again: {error}") from None
    start = SetRunning(name, running=True, owner=owner, when=When.ALWAYS)
    wait = AwaitContainer(name, running=True, owner=owner)
    return Plan([*_stop(name, owner), *steps, start, *later, wait], [name])


# --- Plans


def plan_creation(name: str, owner: str | None, definition: Definition, *, clean: bool = False) -> Program[Plan]:
    """Plan a new container. `definition` is the body of a service, and is completed with the container's defaults.

    `clean` first deletes the files and snapshots that an earlier container of this name has left.
    """
    root = root_volume_name(name)
    command = definition.get("argv") or definition.get("arguments")
    default_command = {} if command else {"argv": [INIT]}
    body = {"stop_grace_s": STOP_GRACE_S, **default_command, **definition}
    files = body.get("files", {})
    life = body.get("life", {})
    mounts = [*files.get("volumes", ()), {"name": "own", "folder": root, "target": "/"}]
    body |= {"name": name, "replicas": 0, "files": files | {"volumes": mounts}}
    body["networking"] = {"hostname": name} | body.get("networking", {})
    if command and os.path.basename(command[0]) not in ("init", "systemd") and not life.get("systemd"):
        body["life"] = {"init": True} | life  # As PID 1, most programs would ignore the stop signal.
    step = CreateContainer(name, body, owner=owner)
    yield from _check_new(step)
    deletions = []
    if clean:
        for volume in (yield from volumes_of(owner)):
            if container_of(volume) == name:
                yield from check_deletion(volume, owner, [name])
                deletions.append(DeleteVolume(volume, owner=owner))
    return Plan([*deletions, step], [name])


def check_names(name: str, owner: str | None, new_volumes: Sequence[str] = ()) -> Program[None]:
    """Raise ApiProblem if the name of a new container is taken, or that of a volume that it would fill."""
    user = yield from user_name(owner)
    services = yield from call(API.list_services(owner=user))
    if any(service["name"] == name for service in services):
        raise problem(f"Cannot create {name}: you already have a container or service of that name.")
    existing = (yield from volumes_of(owner)) if new_volumes else {}
    for volume in filter(existing.__contains__, new_volumes):
        users = [service["name"] for service in services if volume in service.get("volumes", ())]
        users += existing[volume].get("used_by", ())
        failure = f"Cannot create {name}: the volume {volume} exists"
        if users:
            raise problem(f"{failure}, and {users[0]} uses it. Choose another name.")
        raise problem(
            f"{failure}. To keep its files, mount it with --volume {volume}:PATH. "
            "Otherwise choose another name, or delete the volume."
        )


def _check_new(step: CreateContainer, new_volumes: Sequence[str] = ()) -> Program[None]:
    yield from check_names(step.name, step.owner, new_volumes)
    yield from step.send(plan=1)


def plan_running(name: str, owner: str | None, running: bool) -> Program[Plan]:
    yield from find(name, owner)
    return Plan([SetRunning(name, running, owner=owner), AwaitContainer(name, running, owner=owner)], [name])


def plan_restart(name: str, owner: str | None) -> Program[Plan]:
    container = yield from find(name, owner)
    status = yield from call(API.get_service(name, owner=owner))
    files = status.get("definition", {}).get("files", {})
    steps = []
    if any("stored" in file for file in (*files.get("secrets", ()), *files.get("configs", ()))):
        steps.append(RefreshSecrets(name, owner=owner))
    if container.started:
        return (yield from _while_stopped(container, "restart", steps))
    start = yield from plan_running(name, owner, running=True)
    return Plan([*steps, *start.steps], [name])


def plan_snapshot(name: str, owner: str | None, snapshot: str | None) -> Program[Plan]:
    container = yield from find(name, owner)
    if snapshot is None:
        numbered_names = [existing for existing in container.snapshots if re.fullmatch(r"snap[0-9]+", existing)]
        numbers = [int(existing.removeprefix("snap")) for existing in numbered_names]
        snapshot = f"snap{max(numbers, default=-1) + 1}"
    if SNAPSHOT_NAME.fullmatch(snapshot) is None:
        expected = "Use 1 to 63 letters, digits, underscores or hyphens."
        raise problem(f"The snapshot name {snapshot[:80]!r} is not valid. {expected}", "invalid-value", 400)
    if snapshot in container.snapshots:
        raise problem(f"The container {name} already has a snapshot {snapshot}. Choose another name.")
    target = snapshot_volume_name(name, snapshot)
    copy = CopyVolume(root_volume_name(name), target, f"{name}: saved as {snapshot}", owner=owner)
    return (yield from _while_stopped(container, "take a snapshot of", [copy]))


def plan_restore(name: str, owner: str | None, snapshot: str) -> Program[Plan]:
    container = yield from find(name, owner)
    source = _snapshot_volume(container, snapshot)
    if snapshot in container.unavailable_snapshots:
        raise problem(f"Cannot restore the snapshot {snapshot}: {UNAVAILABLE}. Run `fofoca volume ls`.")
    volume = (yield from volumes_of(owner)).get(source)
    node = volume["node"] if volume else None
    if container.node not in ("", node):
        raise problem(
            f"Cannot restore the snapshot {snapshot}: it is on {node}, and the container is on {container.node}. "
            f"Run `fofoca container move {name} {container.node}` first."
        )
    copy = CopyVolume(source, root_volume_name(name), f"{name}: restored from {snapshot}", owner=owner)
    return (yield from _while_stopped(container, "restore", [copy]))


def plan_move(name: str, owner: str | None, node: str) -> Program[Plan]:
    """Plan to move a container's volumes as a whole or not at all. Its snapshots follow once it runs."""
    container = yield from find(name, owner)
    target = yield from require_node(node)
    source_nodes = {
        key: volume["node"] for key, volume in (yield from volumes_of(owner)).items() if volume["node"] != node
    }
    if unavailable := container.unavailable_snapshots:
        yield warning(as_advice(f"These snapshots are unavailable and will not move: {', '.join(unavailable)}."))
    snapshots = (
        snapshot_volume_name(name, snapshot) for snapshot in container.snapshots if snapshot not in unavailable
    )
    snapshot_moves = [MoveVolume(volume, node, owner=owner) for volume in snapshots if volume in source_nodes]
    mounted = [volume for volume in container.volumes if volume in source_nodes]
    if not mounted:
        if not snapshot_moves:
            yield result(f"{name}: already on {node}")
        return Plan(snapshot_moves, [name])
    if container.started and (
        target["state"] != "alive" or not target.get("accepting", True) or target.get("draining")
    ):
        raise problem(
            f"Cannot move the running container {name}: {node} does not accept tasks, so the container could not start "
            "there. Run `fofoca node ls` to see why. To move it anyway, stop it first."
        )
    stored = yield from volumes_of(owner)
    own_tasks = 0 if container.state == "stopped" else 1
    if busy := [volume for volume in mounted if len(stored[volume]["used_by"]) > own_tasks]:
        raise problem(f"Cannot move {name}: other tasks use its volume {busy[0]}. Stop them first.")
    moves: list[Step] = [MoveVolume(volume, node, owner=owner) for volume in mounted]
    undo: list[Step] = [MoveVolume(volume, source_nodes[volume], owner=owner) for volume in mounted]
    if container.started:
        moves.append(SetRunning(name, running=True, owner=owner))
        moves.append(AwaitContainer(name, running=True, quiet=True, needs_room=True, owner=owner))
        undo = [*_stop(name, owner), *undo]
    undo = [replace(step, when=When.FAILURE) for step in undo]
    return (yield from _while_stopped(container, "move", [*moves, *undo], snapshot_moves))


def plan_copy(name: str, owner: str | None, new_name: str, snapshot: str | None) -> Program[Plan]:
    """Plan a stopped clone of a container or of its snapshot, on the same node."""
    container = yield from find(name, owner)
    root = root_volume_name(new_name)
    create = CreateContainer(new_name, {"replicas": 0}, like=name, owner=owner)
    yield from _check_new(create, [root])
    if shared_volumes := [volume for volume in container.volumes if volume != root_volume_name(name)]:
        yield warning(
            as_advice(
                f"{new_name} mounts the same volumes as {name}, which are not copied: {', '.join(shared_volumes)}."
            )
        )
    later = [create, DeleteVolume(root, quiet=True, owner=owner, when=When.FAILURE)]
    if snapshot in container.unavailable_snapshots:
        raise problem(f"Cannot copy the snapshot {snapshot}: {UNAVAILABLE}. Run `fofoca volume ls`.")
    if snapshot is not None:
        return Plan([CopyVolume(_snapshot_volume(container, snapshot), root, owner=owner), *later], [name, new_name])
    plan = yield from _while_stopped(container, "copy", [CopyVolume(root_volume_name(name), root, owner=owner)], later)
    return plan._replace(services=[name, new_name])


def plan_removal(name: str, owner: str | None, snapshot: str | None, *, force: bool, lost: bool) -> Program[Plan]:
    """Plan to delete a container with its snapshots, or only one snapshot."""
    container = yield from find(name, owner)
    root = root_volume_name(name)
    unavailable = {snapshot_volume_name(name, snapshot_name) for snapshot_name in container.unavailable_snapshots}
    if container.unavailable:
        unavailable.add(root)
    if snapshot is not None:
        volumes = [_snapshot_volume(container, snapshot)]
    elif container.started and not force:
        raise problem(f"Cannot delete the container {name}: it is running. Stop it, or add --force.")
    else:
        volumes = [root] if container.node else []
        volumes += [snapshot_volume_name(name, snapshot_name) for snapshot_name in container.snapshots]
    for volume in volumes:
        try:
            if not (lost and volume in unavailable):
                removed_services = [name] if snapshot is None else []
                yield from check_deletion(volume, owner, removed_services, force=force)
        except ApiProblem as error:
            if volume not in unavailable or error.code == "confirmation-required":
                raise
            detail = f"Cannot delete the {describe_volume(volume)}: {UNAVAILABLE}. If that is permanent, add --lost."
            raise reworded(error, detail) from None
    deletions = [DeleteVolume(volume, lost and volume in unavailable, quiet=True, owner=owner) for volume in volumes]
    if snapshot is not None:
        return Plan(deletions, [name])
    return Plan([*_stop(name, owner), *deletions, RemoveService(name, quiet=True, owner=owner)], [name])


def _snapshot_volume(container: Container, snapshot: str) -> str:
    if snapshot not in container.snapshots:
        snapshot_names = ", ".join(container.snapshots) or "none"
        detail = f"The container {container.name} has no snapshot {snapshot[:80]!r}. Its snapshots: {snapshot_names}."
        raise problem(detail, "not-found", 404)
    return snapshot_volume_name(container.name, snapshot)
