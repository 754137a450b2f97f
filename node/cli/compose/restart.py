"""Translate the restart policy of a Docker Compose service."""

from __future__ import annotations

from node.cli.compose.extension import STRICT_HINT, is_strict
from node.cli.compose.values import ComposeFile, Table, interpolate


def restart_options(file: ComposeFile, *, is_global: bool, runs_once: bool) -> Table:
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
    elif is_strict(file):
        return {"may-complete": True, "no-restart": True}
    elif policy and not runs_once:
        file.warnings.append(f"an instance that fails is restarted despite its restart policy. {STRICT_HINT}")
    return {"may-complete": True}
