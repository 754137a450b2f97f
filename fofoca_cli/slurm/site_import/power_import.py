"""Convert the power saving parameters of slurm.conf to the `power` setting."""

import re
from collections.abc import Iterator
from typing import Any

from fofoca_cli.slurm.site_import.account_dump import Settings
from fofoca_cli.slurm.site_import.conf_defaults import has_effect
from fofoca_cli.slurm.site_import.hazard import Hazard
from fofoca_cli.slurm.site_import.slurm_conf import SlurmSite, parse_number
from node.base.notation.host_lists import compress_hosts, expand_hosts
from scheduler.model.settings import NAMES_MAX

TIMES = ("suspendtime", "suspendtimeout", "resumetimeout")
"""The parameters that a partition can override."""
KEYS = (*TIMES, "suspendprogram", "resumeprogram", "suspendexcnodes", "suspendexcparts", "resumerate")
SUSPEND_TIMEOUT_S = 30
RESUME_TIMEOUT_S = 60
"""Slurm's defaults."""


def add_power_rules(site: SlurmSite, settings: Settings) -> Iterator[str]:
    """Add the setting if the site saves power, and yield what the operator must do. Raises InvalidValue."""
    rules = site.rules
    if not rules.get("suspendprogram") and not rules.get("resumeprogram"):
        for pairs in (rules, *site.partitions):
            if has_effect("suspendtime", pairs.get("suspendtime", "")):
                yield f"suspendtime={pairs['suspendtime']} (it has no effect without SuspendProgram and ResumeProgram)"
        return
    power: dict[str, Any] = {}
    saving = [pairs for pairs in (rules, *site.partitions) if has_effect("suspendtime", pairs.get("suspendtime", ""))]
    yield from _add_times(site, saving, power)
    if rules.get("resumerate"):
        power["start_rate"] = parse_number(rules, "resumerate", default=0)
    yield from _add_excluded_nodes(site, saving, power)
    partitions = [name for name in rules.get("suspendexcparts", "").split(",") if name]
    for pairs in site.partitions:
        if pairs.get("suspendtime") and not has_effect("suspendtime", pairs["suspendtime"]):
            partitions.append(pairs["partitionname"])
    if partitions:
        power["excluded_partitions"] = partitions
    settings["power", "default"] = power
    advice = "set power.off_program and power.on_program in each node's agent.toml"
    if saving:
        advice += ", and then run `fofoca settings set power/default enabled=true`"
    else:
        advice += ". Without a finite SuspendTime, Slurm suspends no host, so leave `enabled` off"
    yield Hazard(f"SuspendProgram and ResumeProgram ({advice})")


def _add_times(site: SlurmSite, saving: list[dict[str, str]], power: dict[str, Any]) -> Iterator[str]:
    """Add the longest value of each time. `saving` has the lines with a finite SuspendTime."""
    rules = site.rules
    for field, key, sources, default_s in (
        ("stop_timeout_s", "SuspendTimeout", (rules, *site.partitions), SUSPEND_TIMEOUT_S),
        ("boot_timeout_s", "ResumeTimeout", (rules, *site.partitions), RESUME_TIMEOUT_S),
        ("idle_s", "SuspendTime", saving, 0),
    ):
        values_s = {parse_number(pairs, key.lower(), 0) for pairs in sources if pairs.get(key.lower())}
        if default_s and not rules.get(key.lower()):
            values_s.add(default_s)
        if values_s:
            power[field] = max(values_s)
        if len(values_s) > 1:
            yield f"a {key} for each partition (all hosts get the longest one, {max(values_s)} seconds)"


def _add_excluded_nodes(site: SlurmSite, saving: list[dict[str, str]], power: dict[str, Any]) -> Iterator[str]:
    rules = site.rules
    excluded = [name for name, may_sleep in site.may_sleep.items() if not may_sleep]
    if saving and saving[0] is not rules:  # Slurm then suspends only the nodes of these partitions.
        sleepers = {name for pairs in saving for name in site.members.get(pairs["partitionname"], site.may_sleep)}
        excluded += (name for name in site.may_sleep if name not in sleepers)
    for entry in re.findall(r"(?:\[[^\]]*\]|[^,])+", rules.get("suspendexcnodes", "")):
        hosts, _, count = entry.partition(":")
        node_sets = {"ALL": list(site.may_sleep), **site.node_sets}
        names = [name for word in expand_hosts(hosts, "SuspendExcNodes") for name in node_sets.get(word, [word])]
        if count:
            names = names[: parse_number({"SuspendExcNodes": count}, "SuspendExcNodes", default=0)]
            yield f"the choice of hosts in SuspendExcNodes={entry} (the same ones stay awake: {compress_hosts(names)})"
        excluded += names
    excluded = list(dict.fromkeys(excluded))
    if excluded:
        power["excluded_nodes"] = excluded[:NAMES_MAX]
    if excluded[NAMES_MAX:]:
        remedy = f"excluded_nodes is limited to {NAMES_MAX} names, so add their partition to excluded_partitions"
        yield Hazard(f"the exclusion of {compress_hosts(excluded[NAMES_MAX:])} from power saving ({remedy})")
