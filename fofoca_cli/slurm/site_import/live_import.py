"""Convert the parts of slurm.conf that matter to a live cluster, and not to a simulation: access rules and bounds.

Nothing is dropped silently. Every directive is imported, reported, or listed here as configuring only Slurm's daemons.
An absent directive has Slurm's default.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any

from fofoca_cli.slurm.associations import ROOT
from fofoca_cli.slurm.options import ulimits
from fofoca_cli.slurm.options.request import KILL_WAIT_S
from fofoca_cli.slurm.site_import import power_import
from fofoca_cli.slurm.site_import.account_dump import Settings
from fofoca_cli.slurm.site_import.association_import import close_qos
from fofoca_cli.slurm.site_import.conf_defaults import UNLIMITED, has_effect
from fofoca_cli.slurm.site_import.conf_keys import IMPORTED
from fofoca_cli.slurm.site_import.hazard import Hazard, Loss
from fofoca_cli.slurm.site_import.slurm_conf import SlurmSite, is_true, parse_number
from scheduler.model.settings import LOST_GRACE_MAX_S

MIB = 1 << 20
SLURMD_TIMEOUT_S = 300
UNLIMITED_S = 65_535
"""The number that Slurm stores for an unlimited timeout."""
_LISTS = {
    "allowgroups": "groups",
    "allowqos": "allowed_qos",
    "denyqos": "denied_qos",
    "denyaccounts": "denied_accounts",
}
_MEMORY = ("defmempercpu", "defmempernode", "maxmempercpu", "maxmempernode")
_IMPORTED_LIVE = {
    "partitionname": {*_LISTS, *_MEMORY, "qos", "maxnodes", "minnodes", "rootonly", "gracetime", *power_import.TIMES},
    "": {
        *_MEMORY,
        *power_import.KEYS,
        "accountingstorageenforce",
        "killwait",
        "mpidefault",
        "slurmdtimeout",
        "jobrequeue",
        "returntoservice",
        "propagateresourcelimits",
        "propagateresourcelimitsexcept",
    },
}
"""The imported parameters by the kind of their line. The empty kind has the global parameters."""
_RESTRICTIONS = "reqresv|allocnodes|allow.*|deny.*"
_OF_DAEMONS = re.compile(
    "(slurm|auth|backup|control|cred|debug|jobacctgather|jobcomp|jobcredential|proctrack|log|plugindir|communication"
    "|crypto|accountingstor|defaultstorage|statesave|schedlog|slurmsched).*|.*timeout|grestypes|minjobage|fastschedule"
    "|firstjobid|maxjobid|treewidth|cachegroups|schedulerport|switchtype|waittime|enforcepartlimits"
)
_LOSSES = {
    "prolog|epilog|healthcheckprogram": "set [hooks] in each node's agent.toml",
    "(task|srun)(prolog|epilog)|(prolog|epilog)slurmctld": "jobs run without this program",
    "jobsubmitplugins|clifilterplugins": "jobs get none of the limits and partitions that the plugins choose",
    "overtimelimit": "jobs are stopped at their time limit",
    "killonbadexit": "pass --kill-on-bad-exit to srun",
}
"""The advice for the directives whose absence can kill a job or change its result."""
_HAZARDS = {
    "def(mem|cpu)pergpu": "jobs must pass --mem-per-gpu or --cpus-per-gpu",
    "oversubscribe|shared": "jobs never share cores, and need --exclusive to get whole nodes",
    "requeueexit.*": "such jobs fail, unless they call `scontrol requeue`",
    "dependencyparameters": "a job whose dependency fails stays pending without --kill-on-invalid-dep=yes",
    _RESTRICTIONS: "the partition is closed until you set open=true",
}
"""The advice for the directives whose absence can block a job, or make it fail visibly."""
_ADVICE = {
    "healthcheck.*": "set [hooks] in each node's agent.toml",
    "taskplugin.*": "set limits.dedicated_cores in each node's agent.toml",
    "topology.*": "set node.topology_file in each node's agent.toml",
    "mail.*": "set [notify] in each node's agent.toml",
    "rebootprogram": "a reboot runs power.off_program and then power.on_program",
    "privatedata": "set public_queue in policy/default, without which users see only their own jobs",
}


def _reasons_to_close(pairs: Mapping[str, str]) -> Iterator[str]:
    """Yield the settings of a partition that make Slurm admit no job to it."""
    if "nodes" not in pairs:
        yield "a missing Nodes="
    for key in ("MaxNodes", "MaxTime"):
        if re.fullmatch("[0:-]+", pairs.get(key.lower(), "")):
            yield f"{key}=0"
    if pairs.get("allowgroups") == "":
        yield "an empty AllowGroups="


def add_live_rules(site: SlurmSite, settings: Settings) -> Iterator[str]:
    """Complete the settings of a site, and yield what cannot be honoured. Raises InvalidValue."""
    mpi_default = site.rules.get("mpidefault", "")
    mpi_type = re.match("pmix|pmi2", mpi_default.lower().removeprefix("mpi/"))  # Versions such as pmix_v4 are alike.
    if not mpi_type and has_effect("mpidefault", mpi_default.removeprefix("mpi/")):
        yield Hazard(f"MpiDefault={mpi_default} (srun serves only pmix and pmi2)")
    for pairs in site.partitions:
        name = pairs["partitionname"]
        global_memory = {key: site.rules[key] for key in _MEMORY if key in site.rules}
        _restrict(settings["partition", name], global_memory | pairs)
        if "gracetime" in pairs:
            settings["partition", name]["preempt_notice_s"] = _seconds(pairs, "gracetime", default_s=0)
        limits = _propagated_limits(site.rules)
        if limits is not None:
            settings["partition", name]["propagate"] = limits
        if mpi_type:
            settings["partition", name]["mpi"] = mpi_type[0]
        for reason in _reasons_to_close(pairs):
            settings["partition", name]["open"] = False
            yield Hazard(f"partition {name}: {reason} (it admits no job, so it is closed)")
        state = pairs.get("state", "").upper()
        if state in ("DRAIN", "INACTIVE"):
            yield Hazard(
                f"partition {name}: State={state} (it is closed, so submitted jobs wait instead of being rejected)"
            )
        yield from _unused(f"partition {name}: ", "partitionname", pairs)
    yield from _unused(where="", kind="", pairs=site.rules)
    yield from site.not_taken_live
    yield from (Hazard(close_qos(name, settings["qos", name])) for name in site.reservation_qos)
    kill_wait_s = _seconds(site.rules, "killwait", KILL_WAIT_S)
    if kill_wait_s > KILL_WAIT_S:
        yield Loss(f"KillWait={site.rules['killwait']} (sbatch jobs are killed {KILL_WAIT_S} seconds after SIGTERM)")
    enforced = site.enforcement
    policy = settings["policy", "default"] = {
        "require_association": bool(enforced - {"nojobs", "nosteps"}),
        "stop_grace_max_s": kill_wait_s,
    }
    if site.enforces_limits:
        policy |= {"services": "unlimited", "freeze": "operators", "resize": "operators", "bursting": False}
    else:
        yield Hazard("AccountingStorageEnforce without limits (the limits of accounts and QOS always apply)")
    yield from (f"AccountingStorageEnforce={flag}" for flag in sorted(enforced & {"wckeys", "nojobs", "nosteps"}))
    yield from _add_node_failure_rules(site, settings)
    yield from power_import.add_power_rules(site, settings)


def _seconds(pairs: Mapping[str, str], key: str, default_s: int) -> int:
    if pairs.get(key, "").lower() in UNLIMITED:
        return UNLIMITED_S
    return parse_number(pairs, key, default_s)


def _propagated_limits(rules: Mapping[str, str]) -> str | None:
    """Return a partition's `propagate`, or None if the site does not choose. Raises InvalidValue."""
    is_exception = bool(rules.get("propagateresourcelimitsexcept"))
    key = "PropagateResourceLimitsExcept" if is_exception else "PropagateResourceLimits"
    text = rules.get(key.lower())
    if not text:
        return None
    listed = ulimits.parse_names(text, key)
    names = [name for name in ulimits.NAMES if (name in listed) != is_exception]
    if len(names) == len(ulimits.NAMES):
        return ""
    return ",".join(names) or "NONE"


def _add_node_failure_rules(site: SlurmSite, settings: Settings) -> Iterator[Hazard]:
    timeout_s = _seconds(site.rules, "slurmdtimeout", SLURMD_TIMEOUT_S)
    if not 0 < timeout_s <= LOST_GRACE_MAX_S:
        yield Loss(f"SlurmdTimeout={timeout_s} (jobs wait at most one day for an unreachable node)")
        timeout_s = LOST_GRACE_MAX_S
    settings["policy", "default"]["batch_lost_grace_s"] = timeout_s
    if not parse_number(site.rules, "jobrequeue", default=1):
        for pairs in site.partitions:
            settings["partition", pairs["partitionname"]]["requeue"] = False
    mode = parse_number(site.rules, "returntoservice", default=0)
    if mode != 2:
        advice = "a node that failed or rebooted takes jobs as soon as it returns. Set hooks.health_check to test it"
        default = "" if "returntoservice" in site.rules else "the default "
        yield Hazard(f"{default}ReturnToService={mode} ({advice})")


def _restrict(partition: dict[str, Any], pairs: Mapping[str, str]) -> None:
    for key, field in _LISTS.items():
        if pairs.get(key, "").lower() not in ("", "all"):
            names = pairs[key] if field == "groups" else pairs[key].lower()
            partition[field] = [name.strip() for name in names.split(",")]
    # As in Slurm, an Allow list replaces the Deny list.
    for allowed, denied in (("accounts", "denied_accounts"), ("allowed_qos", "denied_qos")):
        if allowed in partition:
            partition[allowed] = [name.lower() for name in partition[allowed]]
            partition.pop(denied, None)
    if pairs.get("qos", "").lower() not in ("", "n/a"):
        partition["qos"] = pairs["qos"].lower()
    if is_true(pairs, "rootonly"):
        partition |= {"users": ["root"], "accounts": []}
    if any(_is_unknown_restriction(*pair) for pair in pairs.items()):
        partition["open"] = False
    amounts = {key: parse_number(pairs, key, 0) for key in ("maxnodes", "minnodes", *_MEMORY) if _is_set(pairs, key)}
    nodes_max = amounts.get("maxnodes")
    if nodes_max:
        partition["job_resources_max"] = {"nodes": nodes_max}
    nodes_min = amounts.get("minnodes", 0)
    if nodes_min > 1:
        partition["job_resources_min"] = {"nodes": nodes_min}
    for key, field in (("maxmempercpu", "memory_per_cpu_bytes_max"), ("maxmempernode", "memory_per_node_bytes_max")):
        if key in amounts:
            partition[field] = amounts[key] * MIB


def _is_unknown_restriction(key: str, value: str) -> bool:
    """Return whether a parameter may restrict a partition in a way that Fofoca cannot enforce, or is misspelled."""
    is_rule = bool(re.fullmatch(_RESTRICTIONS, key)) and not _is_imported("partitionname", key)
    return is_rule and has_effect(key, value)


def _is_imported(kind: str, key: str) -> bool:
    return key in IMPORTED[kind] or key in _IMPORTED_LIVE[kind]


def _is_set(pairs: Mapping[str, str], key: str) -> bool:
    return pairs.get(key, "").lower() not in ("", "0", *UNLIMITED)


def _unused(where: str, kind: str, pairs: Mapping[str, str]) -> Iterator[str]:
    for key, value in pairs.items():
        configures_daemons = not kind and _OF_DAEMONS.fullmatch(key)
        is_warning_signal = (key, value.lower()) == ("preemptparameters", "send_user_signal")
        is_known = _is_imported(kind, key) or configures_daemons or is_warning_signal
        if not is_known and has_effect(key, value):
            if advice := _advice(_LOSSES, key):
                yield Loss(f"{where}{key}={value}{advice}")
            elif advice := _advice(_HAZARDS, key):
                yield Hazard(f"{where}{key}={value}{advice}")
            else:
                yield f"{where}{key}={value}{_advice(_ADVICE, key)}"


def _advice(table: Mapping[str, str], key: str) -> str:
    for pattern, text in table.items():
        if re.fullmatch(pattern, key):
            return f" ({text})"
    return ""


def close_references(settings: Settings, existing: Mapping[tuple[str, str], Any]) -> Iterator[str]:
    """Create the accounts and QOS that partitions name, without members, and yield a note for each such QOS."""
    for (kind, name), fields in list(settings.items()):
        if kind != "partition":
            continue
        accounts = list(fields.get("accounts", ()))
        if ROOT in fields.get("denied_accounts", ()):
            accounts.append(ROOT)
        for account in accounts:
            settings.setdefault(("account", account), dict(existing.get(("account", account), {})))
            settings["account", account]["members_only"] = True
        qos = fields.get("qos")
        if qos and ("qos", qos) not in settings and ("qos", qos) not in existing:
            fields["open"] = False
            yield Hazard(f"partition {name}: the limits of its QOS {qos} (it is closed until you add --qos FILE)")
        elif qos and settings.get(("qos", qos), existing.get(("qos", qos), {})).get("minutes_max"):
            yield f"partition {name}: the budget of its QOS {qos} (only jobs that have this QOS are charged to it)"
