"""Apply the option --set to the description of a cluster."""

from collections.abc import Sequence
from typing import Any

from fofoca_cli.commands.settings import parse_fields
from fofoca_cli.sim.agents_policy import to_settings
from fofoca_cli.sim.compare_builtin import without_builtin_scheduler
from fofoca_cli.sim.description import Description
from fofoca_cli.support.exit_codes import CommandError
from node.api.schema.setting_fields import document, patched
from scheduler.model.errors import InvalidSpec
from scheduler.model.settings import KINDS, SettingEntry
from scheduler.settings.associations import check_references
from scheduler.settings.store import ClusterSettings
from sim.planning.cluster import parse_scheduler_table

SCHEDULER = "scheduler"


def with_settings(description: Description, changes: Sequence[tuple[str, str]]) -> Description:
    texts_by_name: dict[str, list[str]] = {}
    for name, text in changes:
        texts_by_name.setdefault(name, []).append(text)
    for name, texts in texts_by_name.items():
        fields = parse_fields(name, texts)
        try:
            if name == SCHEDULER:
                description = _with_configuration(description, fields)
            else:
                description = _with_setting(description, name, fields)
        except (InvalidSpec, ValueError) as error:
            raise CommandError(f"--set {name}: {error}") from None
    return description


def _with_configuration(description: Description, fields: dict[str, Any]) -> Description:
    if fields.get("policy"):
        description = description.with_placement(str(fields.pop("policy")))
    table = parse_scheduler_table(fields)
    if table.queue_policy:
        description = without_builtin_scheduler(description)
    description = description._replace(config=table.applied_to(description.config))
    return description.with_ratios(table.overcommit_cpu, table.overcommit_memory)


def _with_setting(description: Description, name: str, fields: dict[str, Any]) -> Description:
    kind, _, short_name = name.partition("/")
    if kind not in KINDS or not short_name:
        raise ValueError(f"Use {SCHEDULER} or KIND/NAME. The kinds are {', '.join(KINDS)}.")
    settings = dict(description.settings)
    # The name power/default cannot be a typing mistake, and --sleep-after creates it too.
    if name not in settings and name != "power/default":
        description.findings.assume(f"--set creates {name}, which did not exist")
    entry = patched(kind, document(name, settings[name]) if name in settings else {}, fields)
    ((_, setting),) = to_settings([entry | {"kind": kind, "name": short_name}], "--set")
    current = ClusterSettings(len(settings))
    current.merge([SettingEntry(other, 1, 1, value) for other, value in settings.items()], 0.0)
    check_references(current, name, setting)
    settings[name] = setting
    return description._replace(settings=list(settings.items()), edited=(*description.edited, name))
