"""Derive the list of problems from the cluster's facts.

Regular users see the subject, text and instruction of the cluster's problems, so these never contain an error message
or another user's name. Error messages belong in `cause`.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from shlex import quote

from cluster.certificates import DAY_S
from cluster.gossip.links import broken_links
from cluster.problems.facts import Facts, HaFacts, HostFacts, LostVolume, Workload
from cluster.problems.model import Kind, Problem, Severity

NAMES_MAX = 5
MEMBERS_MIN = 3
ADD_HOST = "Add a host with `fofoca cluster invite`."
UNSAFE_SETTINGS = {
    "api.allow_plain_text": (
        "The API accepts tokens without encryption on {}.",
        "Remove api.allow_plain_text there, or set api.host to a loopback address, and restart the agent.",
    ),
    "security.accept_missing": (
        "Tasks may run without some of their protections on {}.",
        "Add the protections that `fofoca node check` names there, and remove security.accept_missing.",
    ),
    "gateway.front_ends": (
        "Anyone who reaches the gateway on {} can start containers as any user.",
        "Limit the gateway's front_ends to the addresses of your reverse proxies.",
    ),
}
"""The text and the instruction for each unsafe setting."""
LINK_TEXTS = {
    "one_way": "Packets from {0} do not reach {1}, so their link works in only one direction.",
    "both": "{0} and {1} cannot reach each other, although both are running.",
    "unknown": "The link between {0} and {1} is broken in at least one direction.",
}
_RANKS = {kind: (list(Severity).index(kind.severity), rank) for rank, kind in enumerate(Kind)}


def find_problems(facts: Facts) -> list[Problem]:
    """Return the cluster's problems, most severe first. No two have the same kind and subject."""
    found = chain(
        _high_availability(facts.ha),
        chain.from_iterable(map(_host, facts.hosts)),
        _host_volumes(facts),
        _network(facts),
        _agents(facts),
        _workloads(facts),
        _volumes(facts),
        _snapshots(facts),
        _ingress(facts),
        _receivers(facts.receiver_errors),
    )
    unique = {problem.key: problem for problem in found}
    return sorted(unique.values(), key=lambda problem: (_RANKS[problem.kind], problem.subject))


def _problem(kind: Kind, subject: str, text: str, instruction: str, *, owner: str = "", cause: str = "") -> Problem:
    return Problem(
        kind=kind, subject=subject, severity=kind.severity, text=text, instruction=instruction, owner=owner, cause=cause
    )


def _names(names: Iterable[str]) -> str:
    ordered = sorted(names)
    rest = f" and {len(ordered) - NAMES_MAX:,} more" if len(ordered) > NAMES_MAX else ""
    return ", ".join(ordered[:NAMES_MAX]) + rest


# --- Hosts


def _high_availability(ha: HaFacts) -> Iterator[Problem]:
    if not ha.protected:
        return
    for member in ha.members:
        if member.problem:
            instruction = f"Read etcd/log in the data directory of {member.node}."
            yield _problem(Kind.ETCD_MEMBER_BROKEN, member.node, f"{member.node} {member.problem}.", instruction)
    if full := [member.node for member in ha.members if member.lacks_space]:
        text = f"etcd is full or nearly full on {_names(full)}, and a full etcd lets no job be accepted or started."
        instruction = "Raise ledger.member_quota_bytes on all etcd members, and restart their agents."
        yield _problem(Kind.ETCD_FULL, "etcd", text, instruction)
    if ha.unprotected:
        text = f"Jobs submitted through {_names(ha.unprotected)} are not replicated and would be lost with their host."
        yield _problem(Kind.JOBS_UNREPLICATED, "etcd", text, "Read the agent's log there with `journalctl -u fofoca`.")
    # One healthy member implies a quorum. A member whose agent is stopped keeps running, but is not reported.
    if any(member.well for member in ha.members):
        yield from _spare_members(ha)
        return
    instruction = "Check the etcd process, its connections and etcd/log in the data directory of each member."
    if away := [member.node for member in ha.members if member.away]:
        instruction = f"Bring back {_names(away)}, and use `fofoca cluster recover` only if they are permanently gone."
    yield _problem(Kind.NO_QUORUM, "etcd", "etcd has no quorum, so no new tasks start.", instruction)


def _spare_members(ha: HaFacts) -> Iterator[Problem]:
    unhealthy = [member.node for member in ha.members if not member.well]
    excluded = [member.node for member in ha.members if member.node in ha.ineligible]
    instruction = ADD_HOST
    if unhealthy:
        text = f"High availability is degraded, because etcd is not healthy on {_names(unhealthy)}."
        instruction = f"Repair {_names(unhealthy)}."
    elif len(ha.members) < MEMBERS_MIN:
        text = f"High availability is degraded, because etcd has fewer than {MEMBERS_MIN} members."
    elif excluded:
        text = f"The replacement of the etcd member on {_names(excluded)} needs {MEMBERS_MIN} eligible hosts."
    else:
        return
    if ha.joining and not unhealthy:
        instruction = f"Wait until {_names(ha.joining)} has been added."
    reasons = sorted(ha.ineligible.items())[:NAMES_MAX]
    cause = " ".join(f"{name} cannot store job records: it {reason}." for name, reason in reasons)
    yield _problem(Kind.HA_DEGRADED, "etcd", text, instruction, cause=cause)


def _host(host: HostFacts) -> Iterator[Problem]:
    name = host.name
    start_agent = f"Run `systemctl start fofoca` on {name}."
    if host.power_error:
        text = f"{name} could not be switched off, switched on or rebooted."
        yield _problem(Kind.POWER_FAILED, name, text, "Run `fofoca node power`.", cause=host.power_error)
    if host.state == "failed":
        yield _problem(
            Kind.HOST_UNREACHABLE, name, f"{name} is unreachable.", f"Check the power and network of {name}."
        )
    elif host.state == "down":
        yield _problem(Kind.HOST_UNREACHABLE, name, f"{name} is up, but its agent does not respond.", start_agent)
    elif host.state == "left":
        yield _problem(Kind.AGENT_STOPPED, name, f"The agent of {name} was stopped.", start_agent)
    if host.state != "running":
        return
    show = f"Run `fofoca node show {name}`."
    if host.is_unfit:
        yield _problem(Kind.NODE_UNFIT, name, f"{name} is unhealthy and starts no tasks.", show, cause=host.trouble)
    elif host.trouble:
        yield _problem(Kind.NODE_ERROR, name, f"{name} cannot do some of its work.", show, cause=host.trouble)
    if host.is_suspect:
        text = f"Tasks fail on {name} and succeed on other nodes."
        yield _problem(Kind.NODE_SUSPECT, name, text, f"Check the mounts and programs of {name}.")
    if host.device_fault:
        text = f"{name} has withdrawn a GPU or another device."
        yield _problem(Kind.DEVICE_WITHDRAWN, name, text, show, cause=host.device_fault)
    if host.homes_difference:
        text = f"{name} gets no sites, because its homes are not those of the other hosts."
        instruction = f"Mount the shared file system on {name}."
        yield _problem(Kind.HOMES_UNSHARED, name, text, instruction, cause=host.homes_difference)


def _host_volumes(facts: Facts) -> Iterator[Problem]:
    """Yield one problem for each volume, because the outage of a file server affects all hosts."""
    errors: defaultdict[str, dict[str, str]] = defaultdict(dict)
    for host in facts.hosts:
        if host.state == "running":
            for volume, error in host.volume_errors.items():
                errors[volume][host.name] = error
    for volume, by_host in errors.items():
        text = f"The host volume {volume} is unavailable on {_names(by_host)}."
        instruction = "Repair the path, mount or file server that `fofoca events --kind volume` names."
        yield _problem(Kind.HOST_VOLUME_UNAVAILABLE, volume, text, instruction, cause=by_host[min(by_host)])
    for volume in facts.unoffered_volumes:
        if volume not in errors:
            instruction = f"Check that a running host meets the constraints of the setting host-volume/{volume}."
            yield _problem(
                Kind.HOST_VOLUME_UNAVAILABLE, volume, f"No node offers the host volume {volume}.", instruction
            )


def _network(facts: Facts) -> Iterator[Problem]:
    running = {host.name for host in facts.hosts if host.state == "running"}
    for link in broken_links({name: local.broken_links for name, local in facts.local.items()}):
        if link.source in running and link.target in running:
            subject = ",".join(sorted((link.source, link.target)))
            text = LINK_TEXTS[link.direction].format(link.source, link.target)
            yield _problem(Kind.LINK_BROKEN, subject, text, "Check the firewalls and routes between these hosts.")
    for nodes in facts.overlapping_networks:
        text = f"The container networks of {' and '.join(nodes)} overlap, so some containers are unreachable."
        instruction = "Drain one of them, change its runtime.address_pool, and reboot it."
        yield _problem(Kind.NETWORKS_OVERLAP, ",".join(nodes), text, instruction)


def _agents(facts: Facts) -> Iterator[Problem]:
    for setting, (text, instruction) in UNSAFE_SETTINGS.items():
        if nodes := [name for name, local in facts.local.items() if setting in local.unsafe_settings]:
            yield _problem(Kind.UNSAFE_SETTING, setting, text.format(_names(nodes)), instruction)
    if nodes := [name for name, local in facts.local.items() if local.unusable_objects]:
        text = f"Some cluster objects cannot be used on {_names(nodes)}."
        instruction = "Replace the objects that the agent's log names (`journalctl -u fofoca`)."
        yield _problem(Kind.OBJECTS_UNUSABLE, "store", text, instruction)
    for name, local in facts.local.items():
        if local.gateway_error:
            text = f"The gateway on {name} cannot listen on its port."
            instruction = f"Stop the program that uses the gateway's port on {name}."
            yield _problem(Kind.GATEWAY_DOWN, name, text, instruction, cause=local.gateway_error)
        validity = local.api_certificate
        if validity is not None and validity.expires_soon(facts.unix_s):
            kind = Kind.CERTIFICATE_EXPIRING if validity.end_unix_s > facts.unix_s else Kind.CERTIFICATE_EXPIRED
            text = f"The API's certificate on {name} {_expiry(validity.end_unix_s - facts.unix_s)}."
            yield _problem(
                kind, f"api@{name}", text, f"Renew the file in api.tls_cert, and restart the agent of {name}."
            )


def _expiry(remaining_s: float) -> str:
    if remaining_s <= 0:
        return "has expired"
    return "expires within a day" if remaining_s <= DAY_S else f"expires within {-(-remaining_s // DAY_S):.0f} days"


# --- Workloads


def _of_workload(kind: Kind, workload: Workload, text: str, instruction: str) -> Problem:
    """Return a workload's problem. `{}` stands for its name in `text`, and for its arguments in `instruction`."""
    key = f"{workload.owner}/{workload.name}"
    arguments = f"{quote(workload.name)} --owner {quote(workload.owner)}"
    text, instruction = text.replace("{}", key), instruction.replace("{}", arguments)
    return _problem(kind, key, text, instruction, owner=workload.owner, cause=workload.cause)


def _workloads(facts: Facts) -> Iterator[Problem]:
    for kind, services, text in (
        (Kind.SERVICE_DOWN, facts.down_services, "The service {} has no ready instance."),
        (Kind.SERVICE_UNPROVEN, facts.unproven_services, "The service {} has never had a ready instance."),
        (Kind.SERVICE_DEGRADED, facts.degraded_services, "The service {} lacks instances, or its update failed."),
    ):
        for service in services:
            yield _of_workload(kind, service, text, "Run `fofoca service show {}`.")
    for schedule in facts.failing_schedules:
        text = "The schedule {} is blocked, or its last run failed."
        yield _of_workload(Kind.SCHEDULE_FAILING, schedule, text, "Run `fofoca schedule show {}`.")
    for local in facts.local.values():
        for key, owner in local.failing_sites.items():
            instruction = f"Run `fofoca site show {quote(key)}`."
            yield _problem(Kind.SITE_FAILING, key, f"The site {key} cannot start.", instruction, owner=owner)


def _ingress(facts: Facts) -> Iterator[Problem]:
    for node, error in facts.ingress_errors.items():
        text = f"The ingress on {node} is down or outdated."
        yield _problem(Kind.INGRESS_DOWN, node, text, "Run `fofoca ingress show`.", cause=error)
    instruction = "Run `fofoca ingress ls`."
    for name in facts.host_names:
        if cause := name.problem or name.certificate_error:
            text = f"The ingress cannot {'serve' if name.problem else 'obtain a certificate for'} {name.host}."
            yield _problem(Kind.HOST_NAME_FAILING, name.host, text, instruction, owner=name.owner, cause=cause)
        if name.expires_soon and name.expires_unix_s is not None:
            # Even an expired one is not critical, because its owner may have moved the name elsewhere.
            text = f"The certificate of {name.host} {_expiry(name.expires_unix_s - facts.unix_s)}."
            yield _problem(Kind.CERTIFICATE_EXPIRING, name.host, text, instruction, owner=name.owner)


# --- Data


def _is_single_host(facts: Facts) -> bool:
    return len(facts.hosts) == 1


def _lost_volume(lost: LostVolume) -> Problem:
    node = lost.node
    backup = "" if lost.has_backup else ", and has no backup"
    restore = f"`fofoca volume restore --lost-host {node}`"
    if lost.may_return:  # A restore gives up the writes since the backup.
        text = f"The volume {{}} is on {node}, which is unreachable{backup}."
        instruction = f"If the disk of {node} is lost, run {restore}." if lost.has_backup else f"Bring back {node}."
        return _of_workload(Kind.VOLUME_UNREACHABLE, lost.volume, text, instruction)
    if lost.is_missing:
        last_resort = restore if lost.has_backup else "`fofoca volume rm --lost {}`"
        instruction = f"Mount its disk, or run {last_resort} if the files are gone."
        return _of_workload(
            Kind.VOLUME_LOST, lost.volume, f"The volume {{}} is missing on {node}{backup}.", instruction
        )
    text = f"The volume {{}} was on {node}, which is no longer in the cluster{backup}."
    forget = f"If the disk of {node} is lost, run `fofoca volume rm --lost {{}}`."
    return _of_workload(Kind.VOLUME_LOST, lost.volume, text, f"Run {restore}." if lost.has_backup else forget)


def _volumes(facts: Facts) -> Iterator[Problem]:
    yield from map(_lost_volume, facts.lost_volumes)
    lost_names = {(lost.volume.owner, lost.volume.name) for lost in facts.lost_volumes}
    texts = {
        "impossible": (Kind.BACKUP_IMPOSSIBLE, "No other host can store backups of the volume {}."),
        "failing": (Kind.BACKUP_FAILING, "The backups of the volume {} fail."),
        "late": (Kind.BACKUP_LATE, "The backups of the volume {} are late."),
        "damaged": (Kind.BACKUP_DAMAGED, "Damage was found in the backups of the volume {} during the last day."),
    }
    for shortfall in facts.backups:
        volume = shortfall.volume
        is_covered = shortfall.kind == "impossible" and _is_single_host(facts)  # See NO_OTHER_COPY.
        if not is_covered and (volume.owner, volume.name) not in lost_names:
            kind, text = texts[shortfall.kind]
            instruction = ADD_HOST if kind is Kind.BACKUP_IMPOSSIBLE else "Run `fofoca volume backup ls {}`."
            yield _of_workload(kind, volume, text, instruction)


def _snapshots(facts: Facts) -> Iterator[Problem]:
    snapshots = facts.snapshots
    if _is_single_host(facts):
        has_volumes = any(shortfall.kind == "impossible" for shortfall in facts.backups)
        text = (
            f"The cluster has one host, so its state {'and its volumes have' if has_volumes else 'has'} no other copy."
        )
        yield _problem(Kind.NO_OTHER_COPY, "cluster", text, ADD_HOST)
    if snapshots.failure:
        text = "The last snapshot of the cluster's state failed."
    elif snapshots.is_late:
        text = "The snapshot of the cluster's state is late."
    elif not snapshots.has_other_copy and not _is_single_host(facts):
        text = "Only one host has the latest snapshot of the cluster's state."
    else:
        return
    yield _problem(Kind.SNAPSHOT_FAILING, "cluster", text, "Run `fofoca cluster snapshots`.", cause=snapshots.failure)


def _receivers(errors: Mapping[str, str]) -> Iterator[Problem]:
    for receiver, error in errors.items():
        text = f"The cluster cannot send its problems to {receiver}."
        instruction = "Fix the receiver, and run `fofoca cluster notify --test`."
        yield _problem(Kind.RECEIVER_FAILING, receiver, text, instruction, cause=error)
