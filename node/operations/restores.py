"""The plan that restores volumes from their backups, and restarts the services that mount them."""

import time
from functools import partial

import msgspec
from msgspec.structs import replace

from cluster.operations import When
from fofoca.documents import TransferBody, VolumeDocument
from fofoca.routes import API
from node.base.errors import ApiProblem
from node.operations.program import (
    FAILED,
    Memo,
    Plan,
    Program,
    Step,
    call,
    is_temporary,
    patiently,
    problem,
    result,
    user_name,
    warning,
)
from node.operations.services import AwaitServices, Scale
from node.operations.volumes import await_release, is_unavailable, require_node, run_transfer, volumes_of
from scheduler.model.formatting import abbreviate_list, format_duration
from scheduler.model.job_warning import as_advice, as_delay
from scheduler.model.spec.files import BUILD_CACHE_VOLUME
from scheduler.model.system_container import describe_volume

VOLUMES_MAX = 200
UNRESTORED = "unrestored "
"""The prefix of the memo's entry for a volume whose restore has failed."""


class RestoreBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The volumes to restore: those in `volumes`, or all unavailable ones of `lost_host` that have backups.

    `at_unix_s` selects the last backup up to that time. `node` is the destination. By default, an available volume
    stays on its node, and Fofoca chooses a node for any other. With `if_unavailable` or `lost_host`, a volume is
    skipped if it has become available by its turn.

    `backup` selects a backup of one volume by its ID. `to` restores it into a new volume of that name, and stops no
    service. `partial` accepts a damaged backup, and restores its intact files.
    """

    volumes: list[str] = []
    lost_host: str = ""
    at_unix_s: float | None = None
    node: str = ""
    if_unavailable: bool = False
    backup: str = ""
    to: str = ""
    partial: bool = False


class RestoreVolume(Step, frozen=True):
    """Replace a volume with a backup. The earlier files become a separate volume. `to` creates a volume instead.

    `defers_error` leaves a failure to `RequireRestored`, so that the other volumes are still restored.
    """

    name: str
    backup: str
    unix_s: float
    node: str = ""
    if_unavailable: bool = False
    to: str = ""
    partial: bool = False
    defers_error: bool = False
    is_exclusive = True

    @property
    def title(self) -> str:
        return f"restore the {describe_volume(self.name)}"

    def perform(self, memo: Memo) -> Program[None]:
        volume = yield from await_release(self.to or self.name, self.owner)
        if self.if_unavailable and not (volume and is_unavailable(volume)):
            yield result(f"{describe_volume(self.name)}: not restored, because it is no longer unavailable.")
            return
        body: TransferBody = {"kind": "restore", "node": self.node, "backup": self.backup}
        if self.to:
            body["to"] = self.to
        if self.partial:
            body["partial"] = True
        try:
            status = yield from run_transfer(self.name, self.owner, body, memo)
        except ApiProblem as error:
            if is_temporary(error) or not self.defers_error:
                raise
            memo[f"{UNRESTORED}{self.owner}/{self.name}"] = 1
            yield warning(as_advice(f"{self.owner}'s {describe_volume(self.name)} is not restored. {error}"))
            return
        backup_time = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(self.unix_s))
        age = format_duration(max(0, round(time.time() - self.unix_s)))
        restored = describe_volume(self.to or self.name)
        yield result(f"{restored}: restored on {status['node']}. The data is {age} old ({backup_time}).")


class RequireRestored(Step, frozen=True):
    """Fail if a volume of a lost host is not restored. `omitted` has those without a usable backup.

    With `only_after_error`, the step fails only if a restore has failed, whose service would be awaited in vain.
    """

    host: str
    omitted: tuple[str, ...]
    only_after_error: bool = False

    @property
    def title(self) -> str:
        return f"restore all volumes of {self.host}"

    def perform(self, memo: Memo) -> Program[None]:
        failed = [key.removeprefix(UNRESTORED) for key in memo if key.startswith(UNRESTORED)]
        if failed or (self.omitted and not self.only_after_error):
            raise problem(
                f"These volumes of {self.host} are not restored: {abbreviate_list([*failed, *self.omitted], 50)}. "
                "Correct the causes in the warnings and repeat the command, or give a volume up with "
                "`fofoca volume rm --lost --owner USER NAME`.",
                FAILED,
            )
        yield from ()


class BackUpVolume(Step, frozen=True):
    """Back up a volume that has returned to an earlier time, so that no recovery brings back the rejected data."""

    name: str

    @property
    def title(self) -> str:
        return f"back up the {describe_volume(self.name)}"

    def perform(self, memo: Memo) -> Program[None]:
        try:
            yield from patiently(partial(run_transfer, self.name, self.owner, {"kind": "backup"}, memo))
        except ApiProblem as error:
            advice = f"Run `fofoca volume backup create {self.name}`."
            yield warning(as_delay(f"{error} Its latest backup still has the data from before the restore. {advice}"))


def plan_restore(body: RestoreBody, owner: str | None, *, can_defer: bool) -> Program[Plan]:
    """Plan a restore. For a lost host without `owner`, an operator restores the volumes of all users.

    `can_defer` means that all nodes know the step `RequireRestored`.
    """
    if body.node:
        yield from require_node(body.node)
    if body.to:
        user = yield from user_name(owner)
        return (yield from _plan_new_volume(body, user))
    if body.node:
        yield from _require_no_move(body, owner)
    steps: list[RestoreVolume] = []
    early_check: list[Step] = []
    last_check: list[Step] = []
    if body.lost_host:
        steps, omitted = yield from _steps_for_host(body, owner)
        if can_defer:
            steps = [replace(step, defers_error=True) for step in steps]
            early_check = [RequireRestored(body.lost_host, omitted, only_after_error=True)]
            last_check = [RequireRestored(body.lost_host, omitted)]
    for name in dict.fromkeys(body.volumes):
        user = yield from user_name(owner)
        listed = (yield from volumes_of(user)).get(name)
        steps.append((yield from _step(name, user, body, listed)))
    restored = {(step.owner, step.name) for step in steps}
    unavailable = {
        (volume["owner"], volume["name"])
        for volume in (yield from call(API.list_volumes(owner=owner)))
        if is_unavailable(volume)
    }
    services = []
    for service in (yield from call(API.list_services(owner=owner))):
        uses_restored_volume = any((service["owner"], name) in restored for name in service.get("volumes", ()))
        if service["replicas"] and uses_restored_volume:
            services.append(service)
    # A volume that was given up can already be in use again, so the services of lost volumes are stopped too.
    stop = [Scale(service["name"], replicas=0, owner=service["owner"]) for service in services]
    has_many_owners = len({service["owner"] for service in services}) > 1
    start: list[Step] = []
    awaited: dict[str, list[str]] = {}
    for service in services:
        key = f"{service['owner']}/{service['name']}" if has_many_owners else service["name"]
        start.append(
            Scale(service["name"], service["replicas"], shared=True, key=key, owner=service["owner"], when=When.ALWAYS)
        )
        unrestored = [name for name in service["volumes"] if (service["owner"], name) in unavailable - restored]
        if unrestored:
            yield warning(
                as_delay(
                    f"{key} cannot start without the {describe_volume(unrestored[0])}, which is not "
                    "restored. To start it "
                    f"with an empty one, run `fofoca volume rm --lost --owner {service['owner']} {unrestored[0]}`."
                )
            )
        else:
            awaited.setdefault(service["owner"], []).append(key)
    waits = [AwaitServices(tuple(keys), owner=user) for user, keys in awaited.items()]
    is_rollback = bool(body.at_unix_s or body.backup)
    backups = [BackUpVolume(step.name, owner=step.owner, when=When.ALWAYS) for step in steps if is_rollback]
    planned = [*stop, *steps, *start, *early_check, *waits, *backups, *last_check]
    return Plan(planned, [service["name"] for service in services])


def _require_no_move(body: RestoreBody, owner: str | None) -> Program[None]:
    for name, volume in (yield from volumes_of(owner)).items():
        if name in body.volumes and volume["node"] != body.node and not volume.get("unreachable"):
            advice = "Omit --node, or move the volume first."
            raise problem(f"Cannot restore {name} on {body.node}: it is on {volume['node']}. {advice}")


def _plan_new_volume(body: RestoreBody, owner: str) -> Program[Plan]:
    (name,) = body.volumes
    volumes = yield from volumes_of(owner)
    if body.to in volumes:
        raise problem(f"Cannot restore {name} as {body.to}: that volume already exists. Choose another name.")
    return Plan([(yield from _step(name, owner, body, volumes.get(name)))])


def _steps_for_host(body: RestoreBody, owner: str | None) -> Program[tuple[list[RestoreVolume], tuple[str, ...]]]:
    """Return the steps, and the volumes that have none. A build cache needs no restore, so it is not among them."""
    host = body.lost_host
    steps = []
    warnings = []
    without_backups = []
    volumes = [volume for volume in (yield from call(API.list_volumes(owner=owner))) if volume["node"] == host]
    lost = [volume for volume in volumes if is_unavailable(volume)]
    if not lost:
        reason = "its volumes are available" if volumes else "it has none that you can see. Run `fofoca volume ls`"
        raise problem(f"Cannot restore the volumes of {host[:100]}: {reason}.")
    for volume in lost:
        try:
            steps.append((yield from _step(volume["name"], volume["owner"], body, volume)))
        except ApiProblem as error:
            if error.status not in (404, 409):
                raise
            if error.status == 404:
                without_backups.append(f"{volume['owner']}/{volume['name']}")
            else:
                warnings.append(
                    as_advice(f"{volume['owner']}'s {describe_volume(volume['name'])} is not restored. {error}")
                )
    if without_backups:
        warnings.append(
            as_advice(f"These volumes have no backups, and are not restored: {abbreviate_list(without_backups, 50)}.")
        )
    if not steps:
        raise problem(f"No volume of {host} has a reachable backup. {' '.join(warnings[:3])}", FAILED)
    for text in warnings:
        yield warning(text)
    planned = {(step.owner, step.name) for step in steps}
    omitted = [volume for volume in lost if (volume["owner"], volume["name"]) not in planned]
    return steps, tuple(f"{each['owner']}/{each['name']}" for each in omitted if each["name"] != BUILD_CACHE_VOLUME)


def _is_lost_successor(volume: VolumeDocument | None) -> Program[bool]:
    """Return whether an unavailable volume has only taken the name of the one that was backed up."""
    if not volume or not is_unavailable(volume) or volume.get("backup_unix_s"):
        return False
    policies = yield from call(API.list_backup_policies(owner=volume["owner"]))
    return any(policy["name"] == volume["name"] and policy.get("is_of_earlier_volume") for policy in policies)


def _step(name: str, owner: str, body: RestoreBody, volume: VolumeDocument | None) -> Program[RestoreVolume]:
    """Choose the backup to restore. `volume` is the existing volume of that name, if there is one."""
    backups = yield from call(API.list_volume_backups(name, owner=owner))
    if body.backup:
        backups = [backup for backup in backups if backup["id"].startswith(body.backup[:12])]
        if len(backups) != 1:
            advice = f"Run `fofoca volume backup ls {name}`."
            raise problem(f"Cannot restore the volume {name}: it has no backup {body.backup}. {advice}")
    eligible = [backup for backup in backups if body.at_unix_s is None or backup["unix_s"] <= body.at_unix_s]
    if not eligible:
        reason = "no backup is that old" if backups else "no backup of it was found"
        raise problem(f"Cannot restore the volume {name}: {reason}. Run `fofoca volume backup ls {name}`.")
    backup = eligible[-1]
    if not (body.backup or body.to) and (yield from _is_lost_successor(volume)):
        raise problem(
            f"Cannot restore the volume {name}: its backups are those of a deleted volume of that name. To restore "
            f"that one, add --backup {backup['id']}."
        )
    if_unavailable = body.if_unavailable or bool(body.lost_host)
    # The damage may not affect this backup, so the attempt is worthwhile if it interrupts no service.
    is_available = volume is not None and not is_unavailable(volume)
    if backup.get("is_damaged") and is_available and not (body.to or body.partial or if_unavailable):
        raise problem(
            f"Cannot restore the volume {name}: the backup {backup['id']} is in a damaged repository. Add --as "
            "NAME to try it without stopping a service, or --partial to accept the loss of any damaged files."
        )
    return RestoreVolume(
        name=name,
        backup=backup["id"],
        unix_s=backup["unix_s"],
        node=body.node,
        if_unavailable=if_unavailable,
        to=body.to,
        partial=body.partial,
        owner=owner,
    )
