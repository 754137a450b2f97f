"""Translate the networks of a Docker Compose service into segments (see scheduler/services/segments.py)."""

from __future__ import annotations

from itertools import combinations

from node.cli.compose.extension import STRICT_HINT, is_strict, project_flag
from node.cli.compose.mounts import declaration, is_external, resource_name
from node.cli.compose.values import ComposeFieldError, ComposeFile, Table, parse_bool
from node.cli.options.project import VARIABLE


def networks(file: ComposeFile) -> Table:
    """Return the options for a service's networks. They are left out if they could not separate anything."""
    networks_by_service = {
        name: list(service.get("networks") or ["default"]) for name, service in file.services.items()
    }
    declared = {key: _checked(key, file) for key in networks_by_service[file.service]}
    explicit_names = {
        key: resource_name(key, network)
        for key, network in declared.items()
        if is_external(network) or network.get("name")
    }
    distinct = {frozenset(network_names) for network_names in networks_by_service.values()}
    separates = any(first.isdisjoint(second) for first, second in combinations(distinct, 2))
    isolate = project_flag(file, "isolate")
    segments = [explicit_names.get(key) or f"{file.variables[VARIABLE]}_{key}" for key in declared]
    return {
        "segment": segments if separates or explicit_names else None,
        "isolated": None if isolate is None else str(isolate),
        **_internal(declared, file),
    }


def _checked(key: str, file: ComposeFile) -> Table:
    declared = declaration("networks", key, file)
    if (declared.get("driver") or "bridge") not in ("bridge", "overlay"):
        raise ComposeFieldError(
            f"networks.{key}.driver: {declared['driver']!r} is not supported. Use bridge or overlay."
        )
    return declared


def _internal(declared: Table, file: ComposeFile) -> Table:
    """Return the option for a service whose networks are all internal. Any other network leads outside."""
    if not all(parse_bool(network.get("internal") or "false") for network in declared.values()):
        return {}
    if file.declared.get("network_mode"):
        return {}
    if is_strict(file):
        return {"internal": True}
    file.warnings.append(f"its networks are internal, but the service can still reach the internet. {STRICT_HINT}")
    return {}
