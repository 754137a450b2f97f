"""Translate the networks of a Docker Compose service into segments (see scheduler/services/segments.py)."""

from __future__ import annotations

from itertools import combinations

from node.cli.compose.mounts import declaration, is_external, resource_name
from node.cli.compose.values import ComposeFieldError, ComposeFile, Table, interpolate, parse_bool, table_of
from node.cli.options.project import VARIABLE

EXTENSION = "x-fofoca"


def networks(file: ComposeFile) -> Table:
    """Return the options for a service's networks. They are left out if they could not separate anything."""
    joined = {name: list(each.get("networks") or ["default"]) for name, each in file.services.items()}
    declared = {key: _checked(key, file) for key in joined[file.service]}
    shared = {key: resource_name(key, each) for key, each in declared.items() if is_external(each) or each.get("name")}
    distinct = {frozenset(each) for each in joined.values()}
    separates = any(one.isdisjoint(other) for one, other in combinations(distinct, 2))
    isolate = _isolation(file)
    if not (separates or shared or isolate is not None):
        return {}
    segments = [shared.get(key) or f"{file.variables[VARIABLE]}_{key}" for key in declared]
    return {"segment": segments if separates or shared else None, "isolated": isolate}


def _checked(key: str, file: ComposeFile) -> Table:
    declared = declaration("networks", key, file)
    if (declared.get("driver") or "bridge") not in ("bridge", "overlay"):
        raise ComposeFieldError(
            f"networks.{key}.driver: {declared['driver']!r} is not supported. Use bridge or overlay."
        )
    if parse_bool(declared.get("internal") or "false"):
        file.warnings.append(f"the network {key} is declared internal, but the service can still reach the internet.")
    return declared


def _isolation(file: ComposeFile) -> str | None:
    settings = table_of(interpolate(file.document.get(EXTENSION) or {}, file.variables))
    if unknown := sorted(settings.keys() - {"isolate"}):
        raise ComposeFieldError(f"{EXTENSION}.{unknown[0]} is not supported. The supported key is isolate.")
    return None if settings.get("isolate") is None else str(parse_bool(settings["isolate"]))
