"""Write many settings to a cluster, after checking all of them."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from fofoca.documents import SettingChangeBody
from fofoca.routes import DocumentApi
from fofoca_cli.support.exit_codes import CommandError
from node.base.errors import InvalidValue
lazy from fofoca.transport.agents import Agents
lazy from node.api.schema.setting_fields import KINDS, setting
lazy from node.config.host_settings import HostSetting
lazy from node.volumes.quota_setting import VolumeQuota
lazy from scheduler.model.errors import InvalidSpec
lazy from scheduler.model.setting_checks import check_setting
lazy from scheduler.model.settings import CHANGES_MAX
lazy from scheduler.settings.store import ENTRIES_MAX

Named = Mapping[tuple[str, str], Mapping[str, Any]]
"""The fields of settings, by kind and name."""
SHORTHANDS = {
    "cpu_milli_max": "resources_max=cpu",
    "memory_bytes_max": "resources_max=memory",
    "tasks_max": "resources_max=tasks",
    "jobs_max": "submitted_jobs_max",
}
"""The API fields that stand for another limit. The API reads their value 0 as no limit, unlike that of the limit."""
_LIMITS = {"resources_max", *SHORTHANDS}
_ORDER = ("qos", "account", "association", "user")


def in_order(settings: Named) -> list[tuple[str, str]]:
    """Return the keys so that each setting follows those that it refers to, and the policies come last."""

    def depth(name: str) -> int:
        count = 0
        while ("account", name) in settings and count < len(settings):  # The bound stops a cycle of parents.
            name = settings["account", name].get("parent", "")
            count += 1
        return count

    def rank(key: tuple[str, str]) -> tuple[int, int]:
        kind, name = key
        if kind in _ORDER:
            position = _ORDER.index(kind)
        elif kind == "policy":
            position = len(_ORDER) + 1
        elif kind == "power":
            position = len(_ORDER) + 2
        else:
            position = len(_ORDER)
        level = depth(name) if kind == "account" else 0
        return position, level

    return sorted(settings, key=rank)


def checked(kind: str, name: str, fields: dict[str, Any]) -> object:
    """Parse a setting, and run the checks that need no cluster. Raises InvalidValue with the setting's name."""
    if kind not in KINDS:
        raise InvalidValue("kind", kind, f"Use one of {', '.join(KINDS)}.")
    try:
        value = setting(kind, fields)
        if not isinstance(value, VolumeQuota | HostSetting):
            check_setting(f"{kind}/{name}", value)
    except (InvalidSpec, InvalidValue) as error:
        raise InvalidValue(f"{kind}/{name}: {error.field}", error.value, error.expected) from None
    return value


def changes(settings: Named, existing: Named) -> Iterator[tuple[tuple[str, str], dict[str, Any]]]:
    """Yield the settings that differ from the existing ones, in the order for writing. Raises InvalidValue."""
    total = len({*settings, *existing})
    if total > ENTRIES_MAX:
        raise InvalidValue("settings", total, f"A cluster can have at most {ENTRIES_MAX:,}.")
    for kind, name in in_order(settings):
        fields = dict(settings[kind, name])
        value = checked(kind, name, fields)
        if (kind, name) not in existing or setting(kind, dict(existing[kind, name])) != value:
            yield (kind, name), fields


def require_merged_limits(agents: Agents, settings: Named) -> None:
    """Raise CommandError if limits would go to an agent of release 0.10, which would keep or drop others silently."""
    has_limits = any(fields.keys() & _LIMITS for fields in settings.values())
    if has_limits and agents.get_cluster_version().json()["supported"] < 11:
        raise CommandError(
            "Cannot change limits through this node: it runs release 0.10, whose limits have another form. "
            "Send the command to an upgraded node, or use the command of 0.10."
        )


def replace_all(api: Agents | DocumentApi, settings: Iterable[tuple[tuple[str, str], dict[str, Any]]]) -> None:
    write(api, [{"kind": kind, "name": name, "fields": fields, "replace": True} for (kind, name), fields in settings])


def write(api: Agents | DocumentApi, bodies: Sequence[SettingChangeBody]) -> None:
    """Make changes in as few transactions as possible. Raises ApiProblem."""
    for first in range(0, len(bodies), CHANGES_MAX):
        batch = list(bodies[first : first + CHANGES_MAX])
        api.update_settings({"changes": batch})
