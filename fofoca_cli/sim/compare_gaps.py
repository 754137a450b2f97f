"""Name the differences between the sides of `fofoca sim compare`, and those that it cannot simulate."""

from collections.abc import Iterator, Sequence

from fofoca_cli.sim.agents_policy import undefined_names
from fofoca_cli.sim.description import Description
from scheduler.model.settings import EVERYONE, Account, Partition, User
from sim.planning.scenario import Scenario, Settings
from sim.replay.engines import WITHOUT_EFFECT, setting_fields

_NAMED_BY_JOBS = ("user/", "account/", "partition/")
_CONFIG_FIELDS = (
    "policy", "queue_policy", "reservations_max", "cpu_ratio_permille", "memory_ratio_permille", "learn_cpu",
    "learn_memory",
)  # fmt: skip
NAMED_MAX = 4


def describe_differences(before: Description, after: Description) -> list[str]:
    """Return a phrase for each difference between two clusters, up to a few."""
    phrases = []
    if before.nodes.specs != after.nodes.specs:
        old, new = (f"{side.nodes.node_count:,} nodes ({side.nodes.processors:,} cores)" for side in (before, after))
        phrases.append("different nodes" if old == new else f"{new} instead of {old}")
    for field in _CONFIG_FIELDS:
        value = getattr(after.config, field)
        if value != getattr(before.config, field):
            name = field.removesuffix("_permille")
            phrases.append(f"{name}={value if name == field else value / 1000}")
    old_settings = dict(before.settings)
    new_settings = dict(after.settings)
    phrases += [f"the new {name}" for name in new_settings if name not in old_settings]
    phrases += [f"the removal of {name}" for name in old_settings if name not in new_settings]
    for name, _, field in _changed_fields(before.settings, after.settings):
        follows_nodes = field == "constraints" and before.nodes != after.nodes
        if name in old_settings and name in new_settings and not follows_nodes:
            phrases.append(f"a new value for {field} of {name}")
    phrases += sorted(set(before.not_simulated) ^ set(after.not_simulated))
    if len(phrases) > NAMED_MAX:
        return [*phrases[: NAMED_MAX - 1], f"and {len(phrases) - NAMED_MAX + 1} further changes"]
    return phrases


def unsimulated_changes(descriptions: Sequence[Description], before: Scenario, after: Scenario) -> list[str]:
    """Return the differences between the two sides that cannot affect the replays."""
    old_notes, new_notes = (description.not_simulated for description in descriptions)
    gaps = [note for note in new_notes if note not in old_notes]
    gaps += [f"the former {note}" for note in old_notes if note not in new_notes]
    removed = dict(before.settings).keys() - dict(after.settings).keys()
    for name in undefined_names(after.source, after.settings):
        if name in removed:
            gaps.append(f"the removal of {name} (its jobs run without it)")
    old_power, new_power = (dict(side.settings).get("power/default") for side in (before, after))
    if new_power not in (old_power, None) and not (before.sleeps or after.sleeps):
        gaps.append("power/default (it is not enabled, so add --sleep-after TIME)")
    used = _used_names(after)
    new_partitions = {name for name in dict(after.settings).keys() - dict(before.settings) if "partition/" in name}
    edited = descriptions[1].edited
    common = dict(before.settings).keys() & dict(after.settings).keys()
    for name, feature, field in _changed_fields(before.settings, after.settings):
        needs_jobs = name.startswith(_NAMED_BY_JOBS) if name in edited else name in new_partitions
        is_import_default = feature in WITHOUT_EFFECT and name not in common and name not in edited
        if field == "boot_timeout_s" and after.sleeps and after.boot_s < getattr(dict(after.settings)[name], field):
            continue  # No simulated boot reaches the timeout.
        if needs_jobs and name not in used:
            gaps.append(f"{name} (no job matches this name)")
        elif feature not in after.engine.honours and not is_import_default:
            gaps.append(f"{field} of {name}")
    return list(dict.fromkeys(gaps))


def _changed_fields(before: Settings, after: Settings) -> Iterator[tuple[str, str, str]]:
    """Yield (setting name, feature, field) for each field that differs. A missing setting has the defaults."""
    old = dict(before)
    new = dict(after)
    for name, setting in (old | new).items():
        for feature, field, default in setting_fields(type(setting)):
            if getattr(old.get(name), field, default) != getattr(new.get(name), field, default):
                yield name, feature, field


def _used_names(scenario: Scenario) -> set[str]:
    """Return the users, accounts and partitions that can apply to a job, directly or through another setting."""
    work = scenario.source.workload
    used = {f"user/{EVERYONE}"}
    for job in set(map(work.details_of, range(len(work)))):
        used |= {f"user/{job.user}", f"account/{job.account}", f"partition/{job.partition}"}
    for name, setting in scenario.settings:
        if isinstance(setting, Account):
            used.add(f"account/{setting.parent}")
        elif isinstance(setting, User):
            used.add(f"account/{setting.account}")
        elif isinstance(setting, Partition) and setting.default and "partition/" in used:
            used.add(name)
    return used
