"""Translate the networks of a Docker Compose service into segments (see scheduler/services/segments.py)."""

from fofoca_cli.compose.mounts import declaration, is_external, resource_name
from fofoca_cli.compose.values import ComposeFieldError, ComposeFile, Table, parse_bool
from fofoca_cli.options.project import VARIABLE


def networks(file: ComposeFile) -> Table:
    """Return the options for a service's networks."""
    declared = {key: _checked(key, file) for key in file.services[file.service].get("networks") or ["default"]}
    # Any network that is not internal leads outside.
    is_internal = all(parse_bool(network.get("internal") or "false") for network in declared.values())
    return {
        "segment": [_segment(key, network, file) for key, network in declared.items()],
        "isolated": "true",  # An agent of release 0.10 isolates a project only on request.
        "internal": True if is_internal and not file.declared.get("network_mode") else None,
    }


def _segment(key: str, network: Table, file: ComposeFile) -> str:
    """Return the name that Docker gives a network, by which other projects can join it."""
    if is_external(network) or network.get("name"):
        return resource_name(key, network)
    return f"{file.variables[VARIABLE]}_{key}"


def _checked(key: str, file: ComposeFile) -> Table:
    declared = declaration("networks", key, file)
    if (declared.get("driver") or "bridge") not in ("bridge", "overlay"):
        raise ComposeFieldError(
            f"networks.{key}.driver: {declared['driver']!r} is not supported. Use bridge or overlay."
        )
    return declared
