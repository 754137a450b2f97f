"""Convert Slurm's PreemptType and PreemptMode to the preemption setting and the fields of partitions."""

from collections.abc import Mapping, Sequence
from typing import Any

from fofoca_cli.slurm.site_import.hazard import Hazard, Loss
from fofoca_cli.slurm.syntax import parse_time
from scheduler.model.settings import PREEMPTIONS_MAX

_MODES = ("off", "cancel", "requeue", "suspend")
_FLAGS = ("", "gang", "within", "priority")


def import_preemption(
    rules: Mapping[str, str], lines: Sequence[Mapping[str, str]], partitions: Sequence[dict[str, Any]]
) -> tuple[dict[str, Any] | None, list[Hazard]]:
    """Return the preemption setting or None, and the differences from Slurm. Raises InvalidValue.

    `lines` has the parameters of each of the `partitions`, whose fields this function completes.
    """
    kind = rules.get("preempttype", "").lower()
    if kind in ("", "preempt/none"):
        return None, []
    default_mode = rules.get("preemptmode", "OFF")
    tiers = {partition.get("tier", 0) for partition in partitions}
    modes = [_mode(default_mode)] * len(partitions)
    active_modes = set[str]()
    if kind == "preempt/partition_prio":
        modes = [_mode(pairs.get("preemptmode", default_mode)) for pairs in lines]
        active_modes = set(modes) or {_mode(default_mode)}
    elif kind == "preempt/qos":
        active_modes = {_mode(default_mode)}
    active_modes -= {"off", ""}
    if not active_modes:
        return None, [Hazard(f"preempttype={kind}, preemptmode={default_mode} (preemption)")]

    freezes = active_modes == {"suspend"}
    hazards = []
    if kind == "preempt/qos" and len(tiers) > 1:
        hazards.append(Hazard("the preemption by QOS of jobs with a higher PriorityTier (the preempting job may wait)"))
    for partition, mode in zip(partitions, modes, strict=True):
        where = f"partition {partition['name']}: PreemptMode={mode.upper()}"
        if mode == "off":
            partition["preemptible"] = False
        elif not mode:
            partition["preemptible"] = False
            hazards.append(Hazard(f"partition {partition['name']}: an unknown PreemptMode (higher tiers wait)"))
        elif mode == "suspend" and not freezes:
            partition["preemptible"] = False
            hazards.append(Hazard(f"{where} (a cluster cannot both freeze and stop jobs, so higher tiers wait)"))
        elif mode == "cancel":
            partition["requeue"] = False
            effect = "sbatch defaults to --no-requeue instead, and other jobs run again after a preemption"
            hazards.append(Loss(f"{where} ({effect})"))
    if freezes:
        hazards.append(Hazard("the preemption of exclusive and multi-node jobs (higher tiers wait for them)"))
    return _setting(rules, freezes=freezes), hazards


def _setting(rules: Mapping[str, str], *, freezes: bool) -> dict[str, Any]:
    parameters = f"{rules.get('preemptparameters', '')},{rules.get('slurmctldparameters', '')}"
    switches = {
        "freeze_timed": freezes,
        "by_qos": rules["preempttype"].lower() == "preempt/qos",
        "warn_signal": "send_user_signal" in parameters.lower(),
    }
    return {
        "kind": "preemption",
        "name": "default",
        "mode": "freeze" if freezes else "requeue",
        "run_min_s": _exempt_s(rules.get("preemptexempttime", "0")),
        "times_max": PREEMPTIONS_MAX,  # Slurm preempts a job any number of times.
        **{name: True for name, is_on in switches.items() if is_on},
    }


def _exempt_s(text: str) -> float:
    """Parse PreemptExemptTime. In Slurm, an unlimited time disables the exemption."""
    if text.lower() == "none":
        return 0.0
    return parse_time(text, "PreemptExemptTime") or 0.0


def _mode(text: str) -> str:
    """Return the mechanism in a PreemptMode, or "" if it is unknown."""
    words = [word.strip() for word in text.lower().split(",")]
    mode = ",".join(word for word in words if word not in _FLAGS) or "off"
    return mode if mode in _MODES else ""
