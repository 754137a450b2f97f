"""Translate a Docker Compose service into options of `fofoca service deploy`, keyed by their long names.

An unsupported field is ignored with a warning if the service works without it. If ignoring it would change the
service's behaviour, the field is rejected with an error.
"""

import re
import shlex
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from fofoca.job_syntax import normalize_signal
from fofoca.warning_kinds import as_advice
from fofoca_cli.compose.document import FILES_MAX
from fofoca_cli.compose.extension import EXTENSION, project_flags, service_options
from fofoca_cli.compose.keys import check_field
from fofoca_cli.compose.loading import (
    aliases_of,
    default_image,
    dependencies_of,
    dependency_condition,
    enabled_services,
    load_project,
    normalize_name,
    read_variable_file,
    sort_by_dependencies,
)
from fofoca_cli.compose.mounts import configs, secrets, tmpfs, volumes
from fofoca_cli.compose.networks import networks
from fofoca_cli.compose.shared import one_of
from fofoca_cli.compose.values import (
    COMPLETED,
    FALSE,
    HEALTHY,
    STARTED,
    ComposeFieldError,
    ComposeFile,
    SeveralServices,
    Table,
    interpolate,
    list_of,
    parse_bool,
    table_of,
)
from fofoca_cli.options import project
from fofoca_cli.options.environment import read_lines
from fofoca_cli.support.exit_codes import CommandError
from fofoca_cli.support.risk_prompt import print_warning
from node.base.notation.quantities import parse_size
from node.base.notation.signal_names import is_systemd_halt_signal
from scheduler.model.options import OPTIONS, SERVICE_OPTIONS
from scheduler.model.resources import format_amount
from scheduler.model.spec.networking import PORTS_MAX
from scheduler.overcommit.relief import DEFAULT_LIMIT_BYTES

DIRECT_FIELDS = {
    **{option.compose: option.name for option in (*OPTIONS, *SERVICE_OPTIONS) if option.compose},
    "scale": "replicas",
}
"""Maps Compose fields to the options that accept their values unchanged."""
FLAGS = frozenset(option.compose for option in (*OPTIONS, *SERVICE_OPTIONS) if option.value.form == "flag")
IGNORED_FIELDS = frozenset((
    "annotations", "attach", "blkio_config", "cgroup_parent", "cpu_count", "cpu_percent", "cpu_period", "cpu_quota",
    "develop", "dns", "dns_opt", "dns_search", "domainname", "expose", "external_links", "ipc", "isolation",
    "label_file", "labels", "logging", "mem_swappiness", "memswap_limit", "oom_kill_disable", "oom_score_adj",
    "platform", "pull_refresh_after", "runtime", "security_opt", "storage_opt",
    "userns_mode",
))  # fmt: skip
"""Unsupported fields that a service works without, and that are ignored with a warning."""
DOCKER_HEALTH_DEFAULTS = {
    "health-interval": "30s",
    "health-timeout": "30s",
    "health-start": "0s",
    "unhealthy": "report",
}
"""Docker's defaults for health check settings that the file omits."""
_PORT = re.compile(
    r"(?:(\[[^]]*\]|[^:]*):(?=[^:]*:))?(?:(?:(\d{1,5})(?:-(\d{1,5}))?)?:)?(\d{1,5})(?:-(\d{1,5}))?(/\w+)?", re.ASCII
)  # [[ADDRESS:][HOST[-HOST]]:]PORT[-PORT][/PROTOCOL]
_CONSTRAINT = re.compile(r"node\.(?:labels\.([\w.-]+)|(hostname))\s*(==|!=)\s*(.+)", re.ASCII)

_ALWAYS_MET = re.compile(r"node\.role\s*[=!]=\s*(manager|worker)|node\.platform\.os\s*(==\s*linux|!=\s*windows)")
"""Swarm's constraints that every node meets, because all nodes run Linux and have the same role."""
_NO_AMOUNT = re.compile(r"0+(\.0*)?[kmg]?b?", re.IGNORECASE)
"""Docker treats an amount of 0 as no limit or reservation."""
_TEMPLATE = re.compile(r"\{\{\s*\.(Service|Node|Task)\.[\w.]+\s*\}\}")


class ComposeService(NamedTuple):
    """A service read from a Compose file."""

    name: str
    options: Table
    project: str
    awaited: str
    """The strictest `depends_on` condition that another service has on this one, or ""."""
    depends_on: Sequence[str] = ()


def read_compose(
    paths: Sequence[str], name: str, in_project: str = "", *, copy_directories: bool = False
) -> ComposeService:
    """Return the service called `name`, or the file's only service.

    If `name` differs from the name in the file, the service does not join the file's project. Raises SeveralServices,
    OSError, BadText or CommandError.
    """
    path = paths[0]
    document, declared, services, variables = load_project(paths, in_project)
    original_names = {normalize_name(original_name): original_name for original_name in services}
    project_name = str(variables[project.VARIABLE])
    duplicates = (original for original in services if original_names[normalize_name(original)] != original)
    if duplicate := next(duplicates, None):
        normalized = normalize_name(duplicate)
        raise CommandError(
            f"{path}: the services {duplicate} and {original_names[normalized]} would both be "
            f"named {normalized}. Rename one of them."
        )
    if name:
        enabled = services
    else:
        by_normalized_name = {key: services[original] for key, original in original_names.items()}
        enabled = enabled_services(path, by_normalized_name, variables)
    if not name and len(original_names) > 1:
        raise SeveralServices(sort_by_dependencies(path, enabled))
    chosen = normalize_name(name) if len(original_names) > 1 else next(iter(original_names))
    if chosen not in original_names:
        raise CommandError(f"{path}: Service {name!r} not found. The file defines {', '.join(original_names)}.")
    service = services[original_names[chosen]]
    fields = declared[original_names[chosen]]
    name_in_file = str(original_names[chosen])
    file = ComposeFile(Path(path).parent, document, services, variables, name_in_file, copy_directories)
    if isinstance(fields, dict):
        file.declared.update(fields)
    options = _options(path, name_in_file, fields, file)
    options["alias"] = sorted({*aliases_of(services, name_in_file), *map(str, options.get("alias", ()))})
    conditions = {dependency_condition(definition, name_in_file) for definition in services.values()}
    awaited = next((condition for condition in (COMPLETED, HEALTHY, STARTED) if condition in conditions), "")
    if name in ("", *services, *original_names):
        return ComposeService(chosen, options, project_name, awaited, dependencies_of(service))
    return ComposeService(name, options, in_project, awaited)


def _options(path: str, name: str, service: Any, file: ComposeFile) -> Table:
    options: Table = {"stop-grace": "10s"}  # Docker's default for stop_grace_period
    field_name = ""  # The field that is being translated, for error messages.
    try:
        field_name = "environment"
        declared = interpolate(table_of(service).get(field_name) or {}, file.variables)
        file.environment = dict(
            variable.split("=", 1) for variable in _environment(declared, file)["env"] if "=" in variable
        )
        for field_name, entry in table_of(service).items():
            is_unknown_extension = field_name.startswith("x-") and field_name not in FIELDS
            field = None if is_unknown_extension else interpolate(entry, file.variables)
            check_field(field_name, field, file)
            _check_templates(field_name, field, file)
            _merge(options, _field(field_name, field, file))
        field_name = EXTENSION
        project_flags(file)  # An invalid setting must refuse the deployment.
        _merge(options, service_options(interpolate(service.get(EXTENSION) or {}, file.variables)))
        if normalize_signal(str(options.get("stop-signal"))) == "KILL":
            options |= {"stop-signal": None, "stop-grace": "0s"}
        field_name = "networks"
        options = networks(file) | options
        field_name = "restart"
        options = restart_options(file, is_global=bool(options.get("global"))) | options
        field_name = "deploy"
        if options.get("stop-first") is None and _is_single_worker(options):
            options["stop-first"] = True
        field_name = "image"
        options[field_name] = options.get(field_name) or _built_image(service, file)
        field_name = "entrypoint"
        _check_entrypoint(options)
    except ComposeFieldError as error:
        raise CommandError(f"{path}: services.{name}.{field_name}: {error}") from None
    except AttributeError, KeyError, TypeError, ValueError:
        raise CommandError(
            f"{path}: services.{name}.{field_name}: The value does not match the Compose file format."
        ) from None
    if file.ignored:
        # Ofelia and swarm-cronjob use labels to schedule a service.
        if ".schedule" in str(service):
            schedule_hint = ". To run a job on a schedule, use `fofoca submit --every`."
        else:
            schedule_hint = ""
        print(
            f"fofoca: {path}: Ignoring these settings of service {name}: "
            f"{', '.join(dict.fromkeys(file.ignored))}{schedule_hint}",
            file=sys.stderr,
        )
    for warning in file.warnings:
        print_warning(as_advice(f"{path}: {name}: {warning}"))
    return _combine_options({key: value for key, value in options.items() if value is not None})


def _is_single_worker(options: Table) -> bool:
    """Return whether a service has one instance and no port, so that an overlap of two versions gains nothing."""
    has_several = options.get("global") or str(options.get("replicas") or 1) not in ("0", "1")
    return not (has_several or options.get("publish") or options.get("ingress"))


def _merge(options: Table, added: Table) -> None:
    """Add options to those of earlier fields. A list extends the earlier list, and any other value replaces."""
    for option, value in added.items():
        earlier = options.get(option)
        options[option] = [*earlier, *value] if isinstance(value, list) and isinstance(earlier, list) else value


def _check_templates(name: str, value: Any, file: ComposeFile) -> None:
    """Report Swarm's placeholders, such as {{.Task.Slot}}, which Compose and Fofoca do not expand."""
    if name in ("environment", "hostname", "volumes") and (match := _TEMPLATE.search(str(value))):
        if name != "environment":
            raise ComposeFieldError(f"Swarm's template {match[0]} is not supported. Use a fixed value.")
        file.warnings.append(f"Swarm's template {match[0]} in `environment` is passed on as text.")


def _built_image(service: Table, file: ComposeFile) -> str:
    if not service.get("build") and service.get("build") != {}:
        raise ComposeFieldError("The field is missing. Specify the image to run.")
    return default_image(str(file.variables[project.VARIABLE]), file.service)


def _build(_value: Any, file: ComposeFile) -> Table:
    if not project.is_compose_command():
        file.ignored.append("build (run `fofoca compose build` first)")
    return {}


def _check_entrypoint(options: Table) -> None:
    if options.get("entrypoint") == [] and not options.get("command"):
        raise ComposeFieldError(
            "An empty entrypoint requires a `command`, because the image's default command depends on its entrypoint."
        )


def _field(name: str, value: Any, file: ComposeFile) -> Table:
    if name in FIELDS and value is not None:
        return FIELDS[name](value, file)
    if name == "stop_signal" and is_systemd_halt_signal(str(value)):
        return {"systemd": True}
    if name in FLAGS:
        return {DIRECT_FIELDS[name]: parse_bool(value)}
    if name in DIRECT_FIELDS:
        return {DIRECT_FIELDS[name]: value}
    if value is None or name == "profiles" or name.startswith("x-") or str(value).lower() in FALSE:
        return {}
    if name not in IGNORED_FIELDS:
        raise ComposeFieldError("This field is not supported. Remove it if the service works without it.")
    file.ignored.append(name)
    return {}


def _combine_options(options: Table) -> Table:
    """Combine options that several Compose fields affect, and apply the resource defaults."""
    for amount in ("cpu", "limit-cpu", "memory", "limit-memory"):
        if _NO_AMOUNT.fullmatch(str(options.get(amount))):
            del options[amount]
    for amount in ("cpu", "memory"):  # a limit without a reservation also sets the request
        options.setdefault(amount, options.get(f"limit-{amount}"))
    if options["memory"] is None or (
        "limit-memory" not in options and parse_size(options["memory"]) < DEFAULT_LIMIT_BYTES
    ):
        options["limit-memory"] = format_amount("memory", DEFAULT_LIMIT_BYTES)
    if options["cpu"] is None:
        options |= {"cpu": "100m", "cpu-weight": options.get("cpu-weight", "100")}
    # omit the limit so that it follows later changes of the request
    if options["memory"] == options.get("limit-memory"):
        options.pop("limit-memory", None)
    if files := options.pop("env-file", None):  # `environment` overrides `env_file`
        options["env"] = files + options.get("env", [])
    entrypoint = options.pop("entrypoint", None)
    if entrypoint is not None:
        options["command"] = entrypoint + options.get("command", [])
    elif options.get("command"):
        options["args"] = True
    return {key: value for key, value in options.items() if value is not None}


def command_words(value: Any) -> list[str]:
    try:
        if isinstance(value, list):
            return [str(word) for word in value]
        return shlex.split(str(value))
    except ValueError as error:
        raise ComposeFieldError(f"{value!r} is not valid. Use shell syntax for the arguments ({error}).") from None


def _environment(value: Any, file: ComposeFile) -> Table:
    if isinstance(value, dict):
        return {"env": [_variable(name, text, file=file) for name, text in value.items()]}
    pairs = (str(variable).split("=", 1) for variable in list_of(value))
    return {"env": [_variable(name, *rest, file=file) for name, *rest in pairs]}


def _variable(name: str, value: str | None = None, *, file: ComposeFile) -> str:
    """Format a variable for --env. A name without a value is looked up in the environment and in `.env`."""
    if value is None:
        value = file.variables.get(name)
    return name if value is None else f"{name}={value}"


def _env_file(value: Any, file: ComposeFile) -> Table:
    entries = [entry if isinstance(entry, dict) else {"path": entry} for entry in list_of(value)]
    if len(entries) > FILES_MAX:
        raise ComposeFieldError(f"lists {len(entries):,} files, and the limit is {FILES_MAX}")
    variables: dict[str, str | None] = {}
    for entry in entries:
        path = file.directory / str(entry.get("path"))
        if parse_bool(entry.get("required", "true")) or path.exists():
            known = {**variables, **file.variables, **file.environment}
            one_of(entry.get("format") or "raw", ("raw",))
            variables |= read_lines(f"{path}") if entry.get("format") == "raw" else read_variable_file(path, known)
    return {"env-file": [_variable(name, text, file=file) for name, text in variables.items()]}


def _ports(value: Any, _: ComposeFile) -> Table:
    return {"publish": [port for entry in list_of(value) for port in _published(entry)]}


def _published(entry: Any) -> Iterator[str]:
    """Yield the `--publish` values for one entry of `ports`."""
    if isinstance(entry, dict):
        scope = ":local" if entry.get("mode") == "host" else ""
        parts = [entry.get(name) for name in ("host_ip", "published", "target")]
        if not entry.get("host_ip"):
            parts = [part for part in parts if part]
        text = ":".join(str(part or "") for part in parts) + f"/{entry.get('protocol') or 'tcp'}"
    else:
        text = str(entry)
        scope = ""
    match = _PORT.fullmatch(text)
    if match is None:
        raise ComposeFieldError(f"{text!r} is not valid. Use HOST:PORT, such as 8080:80.")
    address, host, host_end, first, last, protocol = match.groups()
    if address in ("127.0.0.1", "[::1]", "localhost"):
        scope = ":loopback"
    elif address not in (None, "", "0.0.0.0", "[::]"):  # noqa: S104 - only compares the address
        raise ComposeFieldError(
            f"{text!r} binds only to {address}, but the service can run on any node. Use 127.0.0.1 for each node's "
            "loopback address, or no address to publish the port on all addresses."
        )
    count = int(last or first) - int(first) + 1
    if not 1 <= count <= PORTS_MAX or (host_end and int(host_end) - int(host) + 1 != count):
        raise ComposeFieldError(
            f"{text!r} is not valid. Both ranges must have the same number of ports, at most {PORTS_MAX}."
        )
    for offset in range(count):
        outside = f"{int(host) + offset}:" if host else ""
        yield f"{outside}{int(first) + offset}{(protocol or '').replace('/tcp', '')}{scope}"


def _pull_policy(value: Any, file: ComposeFile) -> Table:
    if re.fullmatch(r"refresh|daily|weekly|every_\w+", value):
        file.warnings.append(f"pull_policy {value} requests the image's tag with every deployment.")
        return {}
    one_of(value, ("always", "missing", "if_not_present", "never", "build"))
    return {"pull": {"missing": "missing", "if_not_present": "missing", "never": "never"}.get(value)}


def _healthcheck(value: Any, _: ComposeFile) -> Table:
    """Translate `healthcheck`.

    Without a `test`, the timings apply to the image's health check. A time of 0 counts as unset.
    """
    declared = table_of(value)
    test = declared.get("test")
    kind, *words = test if isinstance(test, list) and test else ["CMD-SHELL", test]
    if parse_bool(declared.get("disable", "false")) or kind == "NONE":
        return {"no-healthcheck": True}
    if kind not in ("CMD", "CMD-SHELL"):
        raise ComposeFieldError(f"test: {kind!r} is not valid. The first element must be CMD, CMD-SHELL or NONE.")
    command = ["sh", "-c", *words] if kind == "CMD-SHELL" else words
    names = {"interval": "interval", "timeout": "timeout", "start_period": "start", "retries": "failures"}
    times = {f"health-{option}": declared[name] for name, option in names.items() if not _is_zero(declared.get(name))}
    if not test:
        return times
    return {"health-command": shlex.join(map(str, command)), **DOCKER_HEALTH_DEFAULTS, **times}


def _is_zero(time: Any) -> bool:
    return re.fullmatch(r"0[a-z]*", str(time or 0)) is not None


def _sysctls(value: Any, file: ComposeFile) -> Table:
    """Translate the network sysctls and ignore the rest, which either apply to the whole node or require a recent
    kernel.
    """
    if isinstance(value, dict):
        declared = [f"{name}={setting}" for name, setting in value.items()]
    else:
        declared = list_of(value)
    file.ignored += [f"sysctl {sysctl.partition('=')[0]}" for sysctl in declared if not sysctl.startswith("net.")]
    return {"sysctl": [sysctl for sysctl in declared if sysctl.startswith("net.")]}


def _deploy(value: Any, file: ComposeFile) -> Table:
    declared = table_of(value)
    is_global = one_of(declared.get("mode") or "replicated", ("replicated", "global")) == "global"
    if is_global and (declared.get("replicas") or file.declared.get("scale")):
        raise ComposeFieldError("A global service runs one instance on each node. Remove `replicas` and `scale`.")
    placement, update = (table_of(declared.get(name) or {}) for name in ("placement", "update_config"))
    constraints = [str(constraint).strip() for constraint in placement.get("constraints") or ()]
    rules = [_constraint(constraint) for constraint in constraints if not _ALWAYS_MET.fullmatch(constraint)]
    file.ignored += [f"the constraint {constraint}" for constraint in constraints if constraint.startswith("node.role")]
    spread = [
        str(preference.get("spread")).removeprefix("node.labels.") for preference in placement.get("preferences") or ()
    ]
    at_once = update.get("parallelism")
    order = update.get("order")
    file.ignored += [f"the spread over {label}" for label in spread[1:]]
    return {
        "replicas": declared.get("replicas"),
        "at-once": at_once if at_once != "0" else None,
        "stop-first": one_of(order, ("start-first", "stop-first")) == "stop-first" if order else None,
        "monitor": update.get("monitor"),
        "failure-action": update.get("failure_action"),
        "constraint": rules,
        "per-node": "1" if is_global else placement.get("max_replicas_per_node"),
        "global": is_global or None,
        "prefer-spread": next(iter(spread), None),
        **_resources(table_of(declared.get("resources") or {})),
    }


def _constraint(text: str) -> str:
    match = _CONSTRAINT.fullmatch(text.strip())
    if match is None:
        raise ComposeFieldError(
            f"The constraint {text!r} is not supported. Use node.labels.NAME == VALUE, or node.hostname."
        )
    label, _, operator, value = match.groups()
    return f"{label or 'node'}{'=' if operator == '==' else '!='}{value}"


def _resources(declared: Table) -> Table:
    limits, reservations = (table_of(declared.get(name) or {}) for name in ("limits", "reservations"))
    devices = reservations.get("devices") or ()
    if any("gpu" not in (device.get("capabilities") or ()) for device in devices):
        raise ComposeFieldError("Only GPUs can be reserved as devices. Use `capabilities: [gpu]`.")
    amounts = {
        "limit-cpu": limits.get("cpus"),
        "limit-memory": limits.get("memory"),
        "pids": limits.get("pids") if int(limits.get("pids") or 0) > 0 else None,
        "cpu": reservations.get("cpus"),
        "memory": reservations.get("memory"),
        **_gpus(devices),
    }
    return {key: amount for key, amount in amounts.items() if amount}


def _gpus(devices: Any) -> Table:
    if devices == "all" or any(device.get("count", "all") == "all" for device in devices):
        raise ComposeFieldError("Specify the number of GPUs, such as `count: 1`. Each task gets dedicated GPUs.")
    return {"extra": [f"gpu:{device['count']}" for device in devices]}


def _ulimits(value: Any, _: ComposeFile) -> Table:
    limits = {}
    for name, limit in table_of(value).items():
        limits[name] = [limit["soft"], limit["hard"]] if isinstance(limit, dict) else [limit]
    return {"rlimit": [f"{name}={':'.join(map(_bound, bounds))}" for name, bounds in limits.items()]}


def _bound(value: Any) -> str:
    return "unlimited" if str(value) == "-1" else str(value)


def _hostname(value: Any, file: ComposeFile) -> Table:
    """Translate `hostname`, using only its first label and replacing underscores with hyphens."""
    label, dot, _ = str(value).partition(".")
    if dot:
        file.ignored.append("the domain part of hostname")
    return {"hostname": label.replace("_", "-")}


def _extra_hosts(value: Any, _: ComposeFile) -> Table:
    if isinstance(value, dict):
        return {
            "add-host": [f"{name}={address}" for name, addresses in value.items() for address in list_of(addresses)]
        }
    return {"add-host": list_of(value)}


def _network_mode(value: Any, _: ComposeFile) -> Table:
    if value not in ("bridge", "default", "host", "none"):
        raise ComposeFieldError(f"{value!r} is not supported. Use bridge, host or none.")
    return {"network": value} if value in ("host", "none") else {}


FIELDS: Mapping[str, Callable[[Any, ComposeFile], Table]] = {
    "build": _build,
    "command": lambda value, _: {"command": command_words(value)},
    "entrypoint": lambda value, _: {"entrypoint": command_words(value)},
    "environment": _environment,
    "env_file": _env_file,
    "ports": _ports,
    EXTENSION: lambda _value, _: {},  # translated last, because it overrides the other fields
    "pull_policy": _pull_policy,
    "volumes": volumes,
    "tmpfs": tmpfs,
    "healthcheck": _healthcheck,
    "sysctls": _sysctls,
    "deploy": _deploy,
    "gpus": lambda value, _: _gpus(value),
    "ulimits": _ulimits,
    "secrets": secrets,
    "configs": configs,
    "network_mode": _network_mode,
    "restart": lambda _value, _: {},  # translated together with `deploy.restart_policy`
    "depends_on": lambda _value, _: {},  # used when the whole file is deployed
    "read_only": lambda value, _: {"read-only-root": parse_bool(value)},
    "extra_hosts": _extra_hosts,
    "networks": lambda _value, _: {},  # translated even if it is missing
    "hostname": _hostname,
    "pids_limit": lambda value, _: {"pids": None if int(value) <= 0 else value},
    "cpu_shares": lambda value, _: {"cpu-weight": str(max(1, int(value) * 100 // 1024))},  # 1024 shares equal one core
    "links": lambda _value, _: {},  # link aliases apply to the whole project
    "container_name": lambda _value, _: {},
}


def restart_options(file: ComposeFile, *, is_global: bool) -> Table:
    """Return the options for `deploy.restart_policy`, or else for `restart`. Raises ComposeFieldError."""
    service = file.services[file.service]
    policy = service.get("deploy", {}).get("restart_policy", {}).get("condition") or service.get("restart")
    if policy in ("always", "unless-stopped", "any"):
        return {}
    if is_global:  # The controller would replace an instance that stayed stopped.
        if policy:
            file.ignored.append("the restart policy of a global service")
        return {}
    if policy == "on-failure":
        if ":" in str(interpolate(file.declared.get("restart"), file.variables, blank=True)):
            file.ignored.append("the number of attempts in restart")
        return {"may-complete": True}
    return {"may-complete": True, "no-restart": True}
