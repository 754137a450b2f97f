"""Convert the power saving parameters of slurm.conf to the `power` setting."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from node.base.notation.host_lists import expand_hosts
from node.slurm.site_import.account_dump import Settings
from node.slurm.site_import.conf_defaults import has_effect
from node.slurm.site_import.hazard import Hazard
from node.slurm.site_import.slurm_conf import SlurmSite, parse_number

KEYS = (
    "suspendprogram", "resumeprogram", "suspendtime", "suspendtimeout", "resumetimeout", "suspendexcnodes",
    "suspendexcparts",
)  # fmt: skip
SUSPEND_TIMEOUT_S = 30
RESUME_TIMEOUT_S = 60
"""Slurm's defaults."""


def add_power_rules(site: SlurmSite, settings: Settings) -> Iterator[str]:
    """Add the setting if the site saves power, and yield what the operator must do. Raises InvalidValue."""
    rules = site.rules
    if not rules.get("suspendprogram") and not rules.get("resumeprogram"):
        if has_effect("suspendtime", rules.get("suspendtime", "")):
            yield f"suspendtime={rules['suspendtime']} (it has no effect without SuspendProgram and ResumeProgram)"
        return
    power: dict[str, Any] = {
        "stop_timeout_s": parse_number(rules, "suspendtimeout", SUSPEND_TIMEOUT_S),
        "boot_timeout_s": parse_number(rules, "resumetimeout", RESUME_TIMEOUT_S),
    }
    saves_power = has_effect("suspendtime", rules.get("suspendtime", ""))
    if saves_power:
        power["idle_s"] = parse_number(rules, "suspendtime", default=0)
    excluded_nodes = rules.get("suspendexcnodes", "")
    if ":" in excluded_nodes:
        yield f"SuspendExcNodes={excluded_nodes} (to keep a number of idle hosts awake, set spare in power/default)"
    elif excluded_nodes:
        power["excluded_nodes"] = expand_hosts(excluded_nodes, "SuspendExcNodes")
    partitions = [name for name in rules.get("suspendexcparts", "").split(",") if name]
    for pairs in site.partitions:
        if "suspendtime" in pairs and not has_effect("suspendtime", pairs["suspendtime"]):
            partitions.append(pairs["partitionname"])
    if partitions:
        power["excluded_partitions"] = partitions
    settings["power", "default"] = power
    advice = "set power.off_program and power.on_program in each node's agent.toml"
    if saves_power:
        advice += ", and then run `fofoca settings set power/default enabled=true`"
    yield Hazard(f"SuspendProgram and ResumeProgram ({advice})")
