"""Compare the settings that agents of different releases report."""

from typing import Any

from node.api.schema.setting_fields import document, setting

DELETED_SWITCHES = (
    "isolate_projects", "slurm_compatible", "refuse_risky", "strict_resize", "inherit_sandbox", "rerun_new_ids",
)  # fmt: skip


def in_current_form(reported: dict[str, Any]) -> dict[str, Any]:
    fields = {name: value for name, value in reported.items() if name not in ("kind", "name", *DELETED_SWITCHES)}
    return document(f"{reported['kind']}/{reported['name']}", setting(reported["kind"], fields))
