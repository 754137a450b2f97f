"""Find the parts of a change that `fofoca sim compare` cannot simulate, so that its headline can name them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from node.cli.sim.agents_policy import undefined_names
from node.cli.sim.description import Description
from scheduler.model.settings import EVERYONE, Account, Partition, User
from sim.planning.scenario import Scenario
from sim.replay.engines import setting_fields

_NAMED_BY_JOBS = ("user/", "account/", "partition/")


def unsimulated_changes(descriptions: Sequence[Description], before: Scenario, after: Scenario) -> list[str]:
    """Return the differences between the two sides that cannot affect the replays."""
    old_notes, new_notes = (description.not_simulated for description in descriptions)
    gaps = [note for note in new_notes if note not in old_notes]
    gaps += [f"the former {note}" for note in old_notes if note not in new_notes]
    removed = dict(before.settings).keys() - dict(after.settings).keys()
    for name in undefined_names(after.source, after.settings):
        if name in removed:
            gaps.append(f"the removal of {name} (its jobs run without it)")
    used = _used_names(after)
    for name, feature, field in _changed_fields(before, after):
        if feature not in after.engine.honours:
            gaps.append(f"{field} of {name}")
        elif name in descriptions[1].edited and name.startswith(_NAMED_BY_JOBS) and name not in used:
            gaps.append(f"{name} (no job matches this name)")
    return list(dict.fromkeys(gaps))


def _changed_fields(before: Scenario, after: Scenario) -> Iterator[tuple[str, str, str]]:
    """Yield (setting name, feature, field) for each field that differs. A missing setting has the defaults."""
    old = dict(before.settings)
    new = dict(after.settings)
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
        elif isinstance(setting, Partition) and setting.default:
            used.add(name)
    return used
