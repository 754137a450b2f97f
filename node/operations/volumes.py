"""The steps that copy, move and delete user volumes, and the plan of a drain that moves them."""

from collections.abc import Sequence
from functools import partial
from itertools import zip_longest

import msgspec

from cluster.operations import When
from fofoca.documents import BackupPolicyDocument, NodeDocument, TransferBody, TransferDocument, VolumeDocument
from fofoca.routes import API
from node.base.errors import ApiProblem
from node.operations.program import (
    FAILED,
    TEMPORARY,
    Activity,
    Memo,
    Pause,
    Plan,
    Program,
    Step,
    call,
    patiently,
    problem,
    progress,
    result,
    reworded,
    unless_missing,
    user_name,
    warning,
)
from scheduler.model.formatting import abbreviate_list, did_you_mean, format_size
from scheduler.model.job_warning import as_advice, as_cost, as_delay
from scheduler.model.reasons import MOVE_FAILED_CODE
from scheduler.model.system_container import describe_volume

RELEASE_POLL_S = 0.2
DRAIN_POLL_S = 0.5
REPOSITORY_POLL_S = 2.0
"""This also leaves time for a cordon to reach the operation's node."""
NAMED_MAX = 20
TRANSFER = "transfer"
"""The key of the memo under which a running transfer is noted, so that it can be cancelled."""


def volumes_of(owner: str | None) -> Program[dict[str, VolumeDocument]]:
    """Return a user's volumes by name."""
    user = yield from user_name(owner)
    volumes = yield from call(API.list_volumes(owner=user))
    return {volume["name"]: volume for volume in volumes}


def await_release(name: str, owner: str | None) -> Program[VolumeDocument | None]:
    """Wait until no task that uses a volume is shutting down. Return the volume, or None if it does not exist.

    Requests such as a cancellation return before their tasks have written their last data.
    """
    is_reported = False
    while True:
        volume = (yield from volumes_of(owner)).get(name)
        if volume is None or not volume.get("stopping"):
            return volume
        if not is_reported:
            yield progress(f"Waiting for {describe_tasks(volume, volume['stopping'])} to exit.")
        is_reported = True
        yield Pause(RELEASE_POLL_S)


def describe_tasks(volume: VolumeDocument, tasks: Sequence[str]) -> str:
    names = volume.get("job_names", {})
    described = [f"{names[task]} (task {task})" if names.get(task) else f"task {task}" for task in tasks]
    return abbreviate_list(described, 5) if described else ""


def is_unavailable(volume: VolumeDocument) -> bool:
    return bool(volume.get("unreachable") or volume.get("missing"))


def require_node(name: str) -> Program[NodeDocument]:
    """Return a node. Raises ApiProblem if the cluster has none of that name."""
    nodes: dict[str, NodeDocument] = {document["name"]: document for document in (yield from call(API.list_nodes()))}
    if name not in nodes:
        hint = f"{did_you_mean(name, nodes)} Run `fofoca node ls` to list the nodes."
        raise problem(f"There is no node {name!r}.{hint}", "not-found", 404)
    return nodes[name]


def run_transfer(name: str, owner: str | None, body: TransferBody, memo: Memo) -> Program[TransferDocument]:
    """Run a transfer that needs no data from the client, and return its final status."""
    verb = "back up" if body["kind"] == "backup" else body["kind"]
    status: TransferDocument = yield from call(API.transfer_volume(name, body, owner=owner))
    poll = API.get_node_transfer(status["node"], status["id"], wait=1)
    memo[TRANSFER] = API.remove_node_transfer(status["node"], status["id"]).target
    while status["state"] == "running":
        if status["bytes"]:
            yield Activity(f"{name}: {format_size(status['bytes'])} transferred")
        else:
            yield Activity("copying")
        latest = yield from unless_missing(poll)
        if latest is None:
            raise problem(f"The agent that had to {verb} the volume {name} was restarted.", TEMPORARY)
        status = latest
    del memo[TRANSFER]
    if status["state"] != "succeeded":
        code = TEMPORARY if status.get("is_temporary") else FAILED
        raise problem(f"Cannot {verb} the volume {name}: {status['error'].rstrip('.')}.", code)
    for text in status["warnings"]:
        yield warning(as_advice(f"{name}: {text}"))
    return status


def abandon_transfer(memo: Memo) -> Program[None]:
    """Cancel the transfer of an interrupted step, so that its volume is released at once."""
    try:
        if TRANSFER in memo:
            yield from unless_missing(API.delete(memo.pop(TRANSFER)))
    except ApiProblem as error:
        yield warning(as_delay(f"Cannot cancel the transfer, which expires in a minute: {error}"))


class CopyVolume(Step, frozen=True):
    """Replace the files of `target` with those of `source`. `done` is the line that reports the success."""

    source: str
    target: str
    done: str = ""
    is_exclusive = True

    @property
    def title(self) -> str:
        return f"copy the {describe_volume(self.source)}"

    def perform(self, memo: Memo) -> Program[None]:
        for name in (self.source, self.target):
            yield from await_release(name, self.owner)
        yield from run_transfer(self.source, self.owner, {"kind": "copy", "to": self.target, "replace": True}, memo)
        if self.done:
            yield result(self.done)


class MoveVolume(Step, frozen=True):
    """Move a volume, unless it is on `node` already. If `node` is empty, the volume's agent chooses it."""

    name: str
    node: str = ""
    is_exclusive = True

    @property
    def title(self) -> str:
        return f"move the {describe_volume(self.name)} to {self.node}"

    def perform(self, memo: Memo) -> Program[None]:
        volume = yield from await_release(self.name, self.owner)
        if volume is None or volume["node"] != self.node:
            status = yield from run_transfer(self.name, self.owner, {"kind": "move", "node": self.node}, memo)
            yield result(f"{describe_volume(self.name)}: moved from {status['node']} to {status['target']}")


class DeleteVolume(Step, frozen=True):
    """Delete a volume that `check_deletion` has accepted. `lost` gives up a volume that is unavailable."""

    name: str
    lost: bool = False
    quiet: bool = False
    is_exclusive = True

    @property
    def title(self) -> str:
        return f"delete the {describe_volume(self.name)}"

    def perform(self, memo: Memo) -> Program[None]:
        if (yield from await_release(self.name, self.owner)):
            yield from delete(self.name, self.owner, lost=self.lost, force=True)
        if not self.quiet:
            yield result(f"volume {self.name}: deleted")


def delete(name: str, owner: str | None, *, lost: bool, force: bool) -> Program[None]:
    yield API.remove_volume(name, owner=owner, lost="yes" if lost else None, force="yes" if force else None)


def check_deletion(name: str, owner: str | None, services: Sequence[str], *, force: bool = False) -> Program[None]:
    """Ask or fail if a volume is missing or unreachable, or if others than `services` mount it."""
    query = {"dry_run": "yes", "without": ",".join(services), "force": "yes" if force else None, "owner": owner}
    try:
        yield API.remove_volume(name, **query)
    except ApiProblem as error:
        if error.status != 503:
            raise
        advice = "Run `fofoca volume ls` to see which node has the volume, and whether that node is back."
        raise reworded(error, f"Cannot delete the volume {name}: {str(error).rstrip('.')}. {advice}") from None


# --- Drains


class DrainBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The nodes to drain. Batch tasks may continue to run for `deadline_s`, or by default until they finish."""

    nodes: list[str]
    deadline_s: float | None = None
    reason: str = ""


class Drain(Step, frozen=True):
    """Cordon a node, and stop or move its tasks."""

    node: str
    deadline_s: float | None = None
    reason: str = ""

    @property
    def title(self) -> str:
        return f"drain {self.node}"

    def perform(self, memo: Memo) -> Program[None]:
        response = yield from call(API.drain_node(self.node, deadline_s=self.deadline_s, reason=self.reason or None))
        for text, code in zip_longest(response.get("warnings", ()), response.get("warning_codes", ())):
            if code != "local-volumes":  # The next steps move those volumes.
                yield progress(f"{self.node}: {text}")


class Uncordon(Step, frozen=True):
    """Undo a cancelled drain, so that the services whose volumes are still on the node run again."""

    node: str

    @property
    def title(self) -> str:
        return f"uncordon {self.node}"

    def perform(self, memo: Memo) -> Program[None]:
        if not memo.get("continues"):
            yield API.uncordon_node(self.node)
            yield result(f"{self.node}: accepts tasks again")


class Evacuate(Step, frozen=True):
    """Move each volume off some nodes once no task uses it."""

    nodes: tuple[str, ...]

    @property
    def title(self) -> str:
        return f"move the volumes of {abbreviate_list(self.nodes, 5)}"

    def perform(self, memo: Memo) -> Program[None]:
        failed: list[str] = []
        awaited: set[str] = set()
        while True:
            volumes = yield from stored_on(self.nodes)
            remaining = [volume for volume in volumes if describe(volume) not in failed]
            if not remaining:
                break
            for volume in remaining:
                if volume["used_by"] and describe(volume) not in awaited:
                    awaited.add(describe(volume))
                    yield progress(
                        f"Waiting for {abbreviate_list(volume['used_by'], 5)} to stop using {describe(volume)}."
                    )
                elif not volume["used_by"]:
                    try:
                        yield from patiently(partial(self._move, volume, memo))
                    except ApiProblem as error:
                        failed.append(describe(volume))
                        yield progress(f"{describe(volume)}: {error}")
            if any(volume["used_by"] for volume in remaining):
                yield Pause(DRAIN_POLL_S)
        if failed:
            memo["continues"] = True  # The operator may still need the nodes empty.
            raise problem(
                f"The drain continues, but these were not moved: {abbreviate_list(failed, NAMED_MAX)}.", FAILED
            )

    def _move(self, volume: VolumeDocument, memo: Memo) -> Program[None]:
        # An attempt that lost its response may have moved the volume.
        current = (yield from volumes_of(volume["owner"])).get(volume["name"])
        if current is not None and current["node"] in self.nodes:
            yield from MoveVolume(volume["name"], owner=volume["owner"]).perform(memo)


class AwaitRepositories(Step, frozen=True):
    """Wait until the backup repositories have left some cordoned nodes, and report those that cannot."""

    nodes: tuple[str, ...]

    @property
    def title(self) -> str:
        return f"move the backups of {abbreviate_list(self.nodes, 5)}"

    def perform(self, memo: Memo) -> Program[None]:
        policies = yield from repositories_on(self.nodes)
        while policies:
            yield Pause(REPOSITORY_POLL_S)
            policies = yield from repositories_on(self.nodes)
            if not any(map(_is_still_moving, policies)):
                break
        for policy in policies:
            if policy["is_moving"]:
                reason = policy["error"]
            else:
                reason = "no other node can take them. Add a host"
            yield warning(
                as_cost(f"The backups of {describe(policy)} stay on {policy['repository']}: {reason.rstrip('.')}.")
            )


def _is_still_moving(backups: BackupPolicyDocument) -> bool:
    return backups["is_moving"] and backups.get("error_code") != MOVE_FAILED_CODE


def repositories_on(nodes: Sequence[str]) -> Program[list[BackupPolicyDocument]]:
    backups = yield from call(API.list_backup_policies())
    return [backup for backup in backups if backup["repository"] in nodes]


class Regroup(Step, frozen=True):
    """After an interrupted `Evacuate`, complete the move of each service whose volumes are now on several nodes."""

    nodes: tuple[str, ...]

    @property
    def title(self) -> str:
        return "move the remaining volumes of partly moved services"

    def perform(self, memo: Memo) -> Program[None]:
        if memo.get("continues"):
            return
        for service in (yield from call(API.list_services())):
            if len(service.get("volumes", ())) <= 1:
                continue
            volumes = yield from volumes_of(service["owner"])
            nodes = {name: volumes[name]["node"] for name in service["volumes"] if name in volumes}
            targets = sorted(set(nodes.values()) - set(self.nodes))
            if not targets:
                continue
            for name, node in nodes.items():
                if node in self.nodes:
                    yield from MoveVolume(name, targets[0], owner=service["owner"]).perform(memo)


def stored_on(nodes: Sequence[str]) -> Program[list[VolumeDocument]]:
    return [volume for volume in (yield from call(API.list_volumes())) if volume["node"] in nodes]


def describe(volume: VolumeDocument | BackupPolicyDocument) -> str:
    return f"{volume['owner']}'s {describe_volume(volume['name'])}"


def warn_about_volumes(nodes: Sequence[str]) -> Program[None]:
    """Report the volumes and containers that a plain drain leaves on the nodes."""
    volumes = yield from stored_on(nodes)
    for node in nodes:
        if names := [describe(volume) for volume in volumes if volume["node"] == node]:
            yield progress(
                f"{node}: These stay on the node, and tasks that use them cannot run elsewhere: "
                f"{abbreviate_list(names, NAMED_MAX)}. To move them, run `fofoca node drain {node} --move-volumes`."
            )


def plan_drain(body: DrainBody) -> Program[Plan]:
    names = tuple(dict.fromkeys(body.nodes))
    undo = []
    for name in names:
        node = yield from require_node(name)
        if node["state"] not in ("alive", "suspect"):
            raise problem(f"Cannot move the volumes of {name}: the node's state is {node['state']}. Start it first.")
        if node.get("accepting", True):
            undo.append(Uncordon(name, when=When.FAILURE))
    drains = [Drain(name, body.deadline_s, body.reason) for name in names]
    return Plan(
        [*drains, Evacuate(names), AwaitRepositories(names), Regroup(names, when=When.FAILURE), *undo], nodes=names
    )
