"""The options that only a service has. They are part of its spec, so a change creates a new version."""

import enum
import re

from scheduler.model.spec.files import PATH_LENGTH_MAX
from scheduler.model.spec.ingress import EXPECTED, RULES_MAX, IngressRule, parse_rule
from scheduler.model.spec.part import Part, require

ALIASES_MAX = 256
_ALIAS = re.compile(r"[A-Za-z0-9._=-]{0,63}")
MONITOR_S_MAX = 86_400.0


class FailureAction(enum.StrEnum):
    """The response to a failed update."""

    ROLLBACK = "rollback"
    PAUSE = "pause"
    CONTINUE = "continue"


class Pull(enum.StrEnum):
    """When a deployment requests an image's tag from its registry."""

    ALWAYS = "always"
    MISSING = "missing"
    NEVER = "never"


class Deploy(Part, frozen=True):
    """The options that only a service has."""

    aliases: tuple[str, ...] = ()
    """Further DNS names of the service within its project."""
    is_global: bool = False
    """Whether one instance runs on every eligible node. A global service that was scaled to zero stays stopped."""
    may_complete: bool = False
    """Whether an instance that exits with code 0 stays stopped."""
    volumes: tuple[str, ...] = ()
    """The paths at which each instance has a private volume, which survives its restarts."""
    image_volumes: tuple[str, ...] = ()
    """The image's `VOLUME` paths that are treated like `volumes`. Each deployment sets this field again."""
    stop_first: bool = False
    """Whether an update stops each instance before its replacement starts."""
    ingress: tuple[str, ...] = ()
    """The requests that the ingress sends to the service, as HOST[/PATH]:PORT."""
    no_restart: bool = False
    """Whether an instance that exits stays stopped, whatever its exit code."""
    monitor_s: float | None = None
    """How long a new version must run without a failure until it is proved, or None for the default."""
    failure_action: FailureAction | None = None
    pull: Pull = Pull.ALWAYS

    @property
    def awaits_proof(self) -> bool:
        """Whether an update lasts until its version is proved, and fails if an instance fails before that."""
        return self.monitor_s is not None or self.failure_action is not None

    @property
    def rolls_back(self) -> bool:
        return self.failure_action in (None, FailureAction.ROLLBACK)

    @property
    def can_finish(self) -> bool:
        """Whether an instance that succeeds stays stopped."""
        return self.may_complete or self.no_restart

    @property
    def ingress_rules(self) -> list[IngressRule]:
        return [rule for rule in map(parse_rule, self.ingress) if rule is not None]

    @property
    def private_paths(self) -> list[str]:
        """The paths of all private volumes of an instance."""
        return sorted({*self.volumes, *self.image_volumes})


def check(deploy: Deploy) -> None:
    require(
        not (deploy.no_restart and deploy.is_global), "deploy.no_restart", True, "A global service always restarts."
    )
    is_valid = deploy.monitor_s is None or 0 <= deploy.monitor_s <= MONITOR_S_MAX
    require(is_valid, "deploy.monitor_s", deploy.monitor_s, "Use a time of at most 24 hours.")
    count = len(deploy.aliases)
    require(count <= ALIASES_MAX, "deploy.aliases", count, f"A service can have at most {ALIASES_MAX} aliases.")
    for alias in deploy.aliases:
        require(_ALIAS.fullmatch(alias), "deploy.aliases", alias, "Use up to 63 letters, digits, '.', '_' or '-'.")
    count = len(deploy.ingress)
    require(count <= RULES_MAX, "deploy.ingress", count, f"A service can have at most {RULES_MAX} ingress rules.")
    for rule in deploy.ingress:
        require(parse_rule(rule), "deploy.ingress", rule[:300], EXPECTED)
    for path in deploy.volumes:
        is_valid = path.startswith("/") and len(path) <= PATH_LENGTH_MAX
        require(is_valid, "deploy.volumes", path, "Use an absolute path, such as /var/cache.")
