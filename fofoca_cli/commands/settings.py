"""`fofoca settings` and `fofoca node reserve`: manage cluster-wide settings."""

import json
import re
import shlex
import sys
import time
from collections.abc import Iterable, Mapping
from typing import Any

import click

from fofoca.documents import SettingDocument
from fofoca.transport.agents import Agents
from fofoca_cli import output
from fofoca_cli.names import SETTING
from fofoca_cli.slurm import settings_writer
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from node.base.notation.quantities import parse_cpu, parse_duration, parse_size
from node.base.notation.timestamps import parse_timestamp
from node.base.notation.toml_files import read_stream
from scheduler.core.clock import format_time
from scheduler.text_encoding import BadText, parse_json
lazy from scheduler.migrations.settings import without_dropped_behaviours

_NAME_LISTS = "users accounts nodes qos groups denied_accounts allowed_qos denied_qos partitions coordinators"
_NAME_LISTS += " service_users preempts excluded_nodes excluded_partitions options front_ends"
LISTS = {**dict.fromkeys(_NAME_LISTS.split(), ","), "constraints": ";"}
"""The separator for each field that holds a list."""
DURATIONS = (
    "time_limit_max",
    "time_limit_default",
    "half_life",
    "run_min",
    "preempt_notice",
    "gpu_idle_notice",
    "gpu_idle_cancel",
    "patience",
    "grace",
    "job_time_max",
    "stop_grace_max",
    "service_stop_grace_max",
    "batch_lost_grace",
    "schedule_lost_grace",
    "idle",
    "boot_timeout",
    "stop_timeout",
    "retry",
    "create_timeout",
)
RESOURCE_LISTS = (
    "resources_max",
    "minutes_max",
    "job_resources_max",
    "user_resources_max",
    "billing",
    "run_minutes_max",
    "job_resources_min",
    "account_resources_max",
    "spare",
)
"""The fields that hold an amount for each resource."""
FILE_BYTES_MAX = 16 << 20
FIELDS = {
    "cpu_max": "cpu_milli_max",
    "memory_max": "memory_bytes_max",
    "size_max": "size_bytes_max",
    "user_images_max": "user_images_bytes_max",
    "memory_per_cpu": "memory_per_cpu_bytes",
    "memory_per_cpu_max": "memory_per_cpu_bytes_max",
    "memory_per_node": "memory_per_node_bytes",
    "memory_per_node_max": "memory_per_node_bytes_max",
    "priority_worth": "priority_s",
    "share_worth": "share_s",
    **{name: f"{name}_s" for name in DURATIONS},
}
"""Maps the command-line name of an amount to its API field.

On the command line the value has a unit, and in the API the name does.
"""
NAMES = {field: name for name, field in FIELDS.items()}
SUSPICIOUS_CPU_MILLI = 100
"""A millicore value below this threshold was probably meant as a number of cores."""


@click.group()
def settings() -> None:
    """Manage cluster-wide settings.

    The kinds are partition, account, user, association, qos, licence, reservation, ranking, preemption, policy,
    safety, power and volumes. Only administrators can read or change the kinds host-volume, gateway and catalogue.

    \b
    fofoca settings set licence/matlab count=5
    fofoca settings set partition/gpu constraints=gpu time_limit_max=2h default=false
    fofoca settings set account/physics users=ana,ben shares=3 resources_max=cpu=64,memory=512G
    fofoca settings set user/ana account=physics resources_max=tasks=100 submitted_jobs_max=1000
    fofoca settings set account/physics resources_max=gpu=8 minutes_max=cpu=600000 qos=normal,short
    fofoca settings set qos/short job_time_max=1h user_running_jobs_max=4 priority=10
    fofoca settings set partition/urgent tier=10
    fofoca settings set preemption/default mode=requeue run_min=5m patience=30s times_max=3
    fofoca settings set preemption/default mode=freeze run_min=1m
    fofoca settings set policy/default require_association=true services=operators stop_grace_max=30s
    fofoca settings set safety/default final_removal=true
    fofoca settings set power/default enabled=true idle=10m spare=cpu=16
    fofoca settings set volumes/ssd size_max=100G constraints=disk=ssd accounts=physics
    fofoca settings set host-volume/homes path=/srv/homes options=rw,owner-at=1
    fofoca settings set gateway/default port=8650 front_ends=10.0.0.9
    """


@settings.command("show", short_help="Show settings.")
@click.argument("name", type=SETTING, required=False, metavar="[KIND[/NAME]]")
@output.json_option(
    output.Table[SettingDocument](
        SETTING=lambda setting: f"{setting['kind']}/{setting['name']}", FIELDS=lambda setting: format_fields(setting)
    )
)
@connect.connection_options
def show_settings(name: str | None) -> list[SettingDocument]:
    """Show all settings of the cluster, those of one kind, or one setting."""
    selected = []
    for setting in connect.agents().list_settings().json():
        full_name = f"{setting['kind']}/{setting['name']}"
        if name is None or name in (setting["kind"], full_name):
            selected.append(setting)
    if name is not None and not selected:
        if (kind := name.partition("/")[0]) in ("host-volume", "gateway", "catalogue"):
            connect.agents().list_settings_of_kind(kind)  # It fails if the caller may not read them.
        raise CommandError(f"There is no setting {name!r}. Run `fofoca settings ls` to list the settings.")
    return selected


def format_fields(setting: Mapping[str, object]) -> str:
    return " ".join(_format_field(*field) for field in _fields_of(setting).items() if _has_effect(*field))


@settings.command("set", short_help="Create a setting or change its fields.")
@click.argument("name", type=SETTING, metavar="KIND/NAME")
@click.argument("fields", nargs=-1, metavar="FIELD=VALUE...")
@click.option("--replace", is_flag=True, help="Replace the whole setting. Omitted fields are reset to their defaults.")
@connect.connection_options
def set_setting(name: str, fields: tuple[str, ...], replace: bool) -> None:
    """Set the given fields and leave the others unchanged. An empty value (FIELD=) resets a field to its default.

    Write amounts in the usual notation: resources_max=cpu=1.5,memory=64G, time_limit_max=2h. In resources_max, only
    the listed resources change, and an empty amount (resources_max=gpu=) removes one limit. A limit of 0 allows
    nothing.
    """
    key = _kind_and_name(name)
    values = parse_fields(name, fields)
    agents = connect.agents()
    settings_writer.require_merged_limits(agents, {key: values})
    if not replace:
        agents.update_setting(*key, values)
        return
    agents.put_setting(*key, {field: value for field, value in values.items() if value is not None})


@settings.command("load", short_help="Apply the settings in a JSON file.")
@click.argument("file", type=click.File("rb"), metavar="FILE.json")
@connect.connection_options
def load_settings(file: Any) -> None:
    """Apply all settings in a file written by `fofoca settings show --json` or `fofoca sim site`.

    Other settings are not changed.
    """
    expected = f"{file.name} is not a valid settings file. Use a JSON list as printed by `fofoca settings show --json`."
    try:
        entries = map(without_dropped_behaviours, parse_json(read_stream(file, FILE_BYTES_MAX)))
        named = {(str(entry["kind"]), str(entry["name"])): _fields_of(entry) for entry in entries}
    except BadText as error:
        raise CommandError(f"{expected} The file {str(error).removesuffix('.')}.") from None
    except ValueError, KeyError, TypeError:
        raise CommandError(expected) from None
    for (kind, name), fields in named.items():  # An invalid entry must not leave the file half applied.
        settings_writer.checked(kind, name, fields)
    agents = connect.agents()
    settings_writer.require_merged_limits(agents, named)
    settings_writer.replace_all(agents, [(key, named[key]) for key in settings_writer.in_order(named)])


@settings.command("remove", short_help="Remove a setting.")
@click.argument("name", type=SETTING, metavar="KIND/NAME")
@connect.connection_options
def remove_setting(name: str) -> None:
    """Remove a setting. No job is cancelled, but jobs that need a removed licence or reservation stay pending."""
    connect.agents().remove_setting(*_kind_and_name(name))


@click.command()
@click.argument("name")
@click.option("--nodes", required=True, metavar="NODE,...", help="Nodes to reserve.")
@click.option(
    "--user", "users", multiple=True, metavar="NAME", help="User who can use the reservation. Can be repeated."
)
@click.option("--account", "accounts", multiple=True, metavar="NAME", help="Account that can use the reservation.")
@click.option(
    "--start", default="now+0s", metavar="WHEN", help="Start time: now+1h, 16:30 or 2027-01-31T16:30. [default: now]"
)
@click.option("--for", "duration", required=True, metavar="TIME", help="Duration, such as 90m or 2h.")
@connect.connection_options
def reserve(
    name: str,
    nodes: str,
    users: tuple[str, ...],
    accounts: tuple[str, ...],
    start: str,
    duration: str,
) -> None:
    """Reserve nodes for users or accounts during a time window.

    During the window, the nodes run only jobs submitted with `--reservation NAME`.

    A batch job does not start on the nodes if it would still be running when the window begins, based on its --time or
    the nodes' `estimate_s`. Services run on the nodes until the window begins, and then move if another node has
    capacity. No instance is stopped without a replacement.
    """
    start_unix_s = parse_timestamp(start, "start", time.time())
    body: dict[str, Any] = {
        "nodes": [node.strip() for node in nodes.split(",") if node.strip()],
        "users": list(users),
        "accounts": list(accounts),
        "start_unix_s": start_unix_s,
        "end_unix_s": start_unix_s + parse_duration(duration, "for"),
    }
    agents = connect.agents()
    agents.put_setting("reservation", name, body)
    begins = format_time(start_unix_s)
    ends = format_time(body["end_unix_s"])
    print(f"{name}: {', '.join(body['nodes'])} reserved for {', '.join((*users, *accounts))} from {begins} to {ends}")
    if start_unix_s <= time.time():
        _warn_about_running_tasks(agents, body["nodes"])


def _warn_about_running_tasks(agents: Agents, nodes: list[str]) -> None:
    """Warn about tasks that are already running on the reserved nodes, because the reservation does not stop them."""
    advice = "Services will move, but batch tasks can run to completion. Use `fofoca node drain` to set a deadline."
    for node in agents.list_nodes().json():
        if node["name"] in nodes and (count := node["containers"]):
            subject = "1 task is" if count == 1 else f"{count} tasks are"
            print(f"fofoca: {subject} running on {node['name']}. {advice}", file=sys.stderr)


def _kind_and_name(name: str) -> tuple[str, str]:
    if name.count("/") != 1:
        raise CommandError(f"{name!r} is not valid. Use KIND/NAME, such as licence/matlab.")
    kind, _, short_name = name.partition("/")
    return kind, short_name


def _fields_of(setting: Mapping[str, object]) -> dict[str, Any]:
    return {field: value for field, value in setting.items() if field not in ("kind", "name")}


def parse_fields(name: str, arguments: Iterable[str]) -> dict[str, Any]:
    """Parse the FIELD=VALUE arguments for the setting KIND/NAME."""
    fields: dict[str, Any] = {}
    for text in arguments:
        field, value = _parse_field(text)
        if field in settings_writer.SHORTHANDS and value == 0:
            limit = settings_writer.SHORTHANDS[field]
            raise CommandError(f"{text!r} is ambiguous. Use {limit}= for no limit, or {limit}=0 to allow nothing.")
        if field == "resources_max" and value:
            value = (fields.get(field) or {}) | value
        fields[field] = value
    if name.startswith("gateway/"):  # Its fields have the names and the units of the configuration file.
        for field, value in fields.items():
            if isinstance(value, str) and field.endswith(("_s", "_bytes_max")):
                fields[field] = _parse_amount(field, field, value)
    if name.startswith("partition/") and fields.get("qos"):  # Other kinds have a list.
        fields["qos"] = ",".join(fields["qos"])
    return fields


def _parse_field(text: str) -> tuple[str, Any]:
    """Parse FIELD=VALUE into (API field name, value). A value of None selects the default."""
    name, equals, value = text.partition("=")
    if not equals:
        raise CommandError(f"{text!r} is not valid. Use FIELD=VALUE.")
    field = FIELDS.get(name, name)
    if not value:
        return field, None
    if field in LISTS:
        return field, [part.strip() for part in value.split(LISTS[field]) if part.strip()]
    if field in RESOURCE_LISTS:
        return field, dict(_parse_resource(field, element) for element in value.split(","))
    if field in ("parent", "default_qos", "description", "organization"):
        return field, value
    if field in NAMES:
        return field, _parse_amount(name, field, value)
    try:
        return field, parse_json(value)
    except ValueError:
        return field, value


def _parse_resource(field: str, text: str) -> tuple[str, float | None]:
    """Parse RESOURCE=AMOUNT. A limit on memory has a unit, but a billing weight is always per GiB."""
    name, equals, amount = text.strip().partition("=")
    if field == "resources_max" and equals and not amount:
        return name, None
    if name == "memory" and field != "billing" and amount != "0":
        return name, parse_size(amount, field)
    if name == "cpu" and field != "billing" and amount.endswith("m"):
        return name, parse_cpu(amount, field) / 1000
    if not re.fullmatch(r"\d{1,18}(\.\d+)?", amount, re.ASCII):
        raise CommandError(f"{field}: {text!r} is not valid. Use RESOURCE=AMOUNT, such as gpu=2,cpu=64,memory=1T.")
    return name, float(amount)


def _parse_amount(name: str, field: str, value: str) -> float:
    """Parse an amount. For `cpu_milli_max`, a whole number is in millicores."""
    if value == "0":
        return 0
    if "_bytes" in field:
        return parse_size(value, name)
    if field != "cpu_milli_max":
        return parse_duration(value, name)
    if name != field or not (value.isascii() and value.isdigit()):
        return parse_cpu(value, name)
    if int(value) < SUSPICIOUS_CPU_MILLI:
        cores = f"{int(value) / 1000:g} cores"
        print(
            f"fofoca: {name}={value} means {cores}. For {value} cores, use resources_max=cpu={value}.", file=sys.stderr
        )
    return int(value)


def _has_effect(field: str, value: Any) -> bool:
    """Return whether a field has any effect. Most limits of 0 have none."""
    zero_is_limit = field == "times_max" or field.endswith(("running_jobs_max", "submitted_jobs_max", "grace_max_s"))
    zero_is_limit |= field.endswith(("waiting_max", "body_bytes_max"))
    is_unset = value == 0 and (field.endswith("_max") or field == "usage_reset_unix_s") and not zero_is_limit
    return value not in ("", [], {}, None) and not is_unset


def _format_duration(seconds: float) -> str:
    """Format a duration in the largest unit that divides it exactly."""
    for unit, unit_s in (("d", 86_400), ("h", 3600), ("m", 60), ("s", 1)):
        if seconds % unit_s == 0:
            return f"{seconds // unit_s:.0f}{unit}"
    return f"{seconds}s"


def _format_field(field: str, value: Any) -> str:
    """Format a field in the syntax of `settings set`."""
    if field == "text":
        return f"{len(value.splitlines())} lines (run `fofoca app dump`)"
    if isinstance(value, list):
        text = LISTS.get(field, ",").join(map(str, value))
    elif isinstance(value, dict):
        sized = {"memory": output.size(int(value["memory"]))} if "memory" in value and field != "billing" else {}
        text = ",".join(f"{name}={sized.get(name) or format(amount, '.15g')}" for name, amount in value.items())
    elif field == "cpu_milli_max":
        text = output.cores(value)
    elif "_bytes" in field:
        text = output.size(value)
    elif field in NAMES:
        text = _format_duration(value)
    else:
        text = value if isinstance(value, str) else json.dumps(value)
    return f"{NAMES.get(field, field)}={shlex.quote(text)}"
