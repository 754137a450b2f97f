"""The groups of routes, options and settings of which each seed enables a few, as in swarm testing (Groce et al. 2012).

A group only makes related things appear together. Each seed also draws from the complete tables of routes, options and
settings, so a new one is used without being listed here.
"""

from typing import NamedTuple


class Feature(NamedTuple):
    routes: str = ""
    """A regular expression for `METHOD /PATH`."""
    options: str = ""
    """A regular expression for the fields of the option table."""
    settings: str = ""
    """Kinds of settings, optionally with preferred fields and their first values: `KIND:FIELD=A|B,FIELD`."""


_SUBMIT = "POST /v1/jobs$"
_DEPLOY = "(PUT|POST) /v1/services"

FEATURES = {
    "jobs": Feature("/v1/jobs|/v1/queue", "time_limit_s|retries|attempts_max|on_lost|priority|kind|extra"),
    "arrays": Feature("/v1/jobs", "array|retries|reuse|network$"),
    "short tasks": Feature(f"{_SUBMIT}|DELETE /v1/jobs|hold|release|rerun", "array"),
    "gangs": Feature(f"{_SUBMIT}|requeue|explain", r"gang\."),
    "layouts": Feature("/v1/jobs", r"array|gang\.(nodes|nodes_max|tasks|per_task.cpu_milli)$|queueing.deadline"),
    "dependencies": Feature(
        f"{_SUBMIT}|workflows|rerun|release|(PATCH|DELETE) /v1/jobs", r"queueing\.(after|sing|begin|hold|unmet)|array"
    ),
    "placement": Feature(f"{_SUBMIT}|{_DEPLOY}", r"placement\.|constraints|array|queueing.exclusive"),
    "accounting": Feature(
        f"{_SUBMIT}|usage|shares|history",
        r"queueing\.(account|qos|licences)|time_limit_s|array",
        "account user association qos licence ranking",
    ),
    "partitions": Feature(_SUBMIT, r"queueing\.(partition|reservation)|time_limit_s", "partition reservation"),
    "preemption": Feature(
        _SUBMIT, "queueing.partition|cpu_milli", "partition:tier preemption:mode=requeue|freeze,run_min_s"
    ),
    "services": Feature("/v1/services", r"deploy\.(?!ingress)|life\.(health|restart)|networking.publish|placement.spr"),
    "replicas": Feature("PUT /v1/services|scale|/v1/rebalances", "placement.(spread|prefer_spread)"),
    "policy": Feature(
        "PUT /v1/services|scale|services.*rollback|PATCH /v1/settings",
        "limit.memory_bytes|security.nesting",
        "policy:bursting=true,nesting=everyone",
    ),
    "projects": Feature("/v1/projects|/v1/operations", "life.health.tcp|files.secrets"),
    "containers": Feature("/v1/containers|/v1/operations|/v1/drains"),
    "schedules": Feature("/v1/schedules", "time_limit_s|files.secrets"),
    "sites": Feature("/v1/sites"),
    "volumes": Feature(f"/v1/volume|transfers|{_SUBMIT}|PUT /v1/services", "files.volumes", "safety"),
    "files": Feature(f"/v1/(files|secrets|images)|{_SUBMIT}", r"files\.(uploads|artifacts|inputs|secrets)|image"),
    "ingress": Feature("ingress|host-names|(PUT|DELETE) /v1/services", "deploy.ingress|image"),
    "overload": Feature(f"{_SUBMIT}|advice|PATCH /v1/jobs", "limit.memory_bytes|limits.guaranteed"),
    "sessions": Feature(f"{_SUBMIT}|exec|sessions|logs|peer-certificates"),
    "maintenance": Feature("cordon|drain|accepting|/v1/users|/v1/cluster"),
}

EXCLUDED_ROUTES = {
    "POST /v1/images/{reference:path}/build": "runs mmdebstrap",
    "POST /v1/images/{reference:path}/pull": "needs a registry",
    "PUT /v1/registries/{host}": "needs a registry",
    "PUT /v1/backup-storage": "needs an S3 server",
    **dict.fromkeys(("POST /v1/cluster/receivers", "POST /v1/cluster/receivers/test"), "needs a web server"),
    "POST /v1/cluster/recovery": "gives up acknowledged changes",
    "DELETE /v1/nodes/{name}": "is part of the fault `host replacement`",
    "POST /v1/console-link": "needs a local account instead of a token",
    **dict.fromkeys((f"POST /v1/power/{verb}" for verb in ("sleep", "wake", "reboot")), "needs the power programs"),
    "POST /v1/keys": "is part of the fault `key rotation`",
}
EXCLUDED_OPTIONS = ("notify", "rows", "sizing")
"""Notifications need sendmail or a web server. A sizing is valid only with a batch script.

The columns, values and array of a table must match each other, so `Bodies` builds sweeps itself.
"""
