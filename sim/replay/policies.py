"""Resolve the name of a placement policy that a user has passed to a simulation."""

from pathlib import Path

from scheduler.model.config import PLACEMENT_POLICIES, SchedulerConfig
from scheduler.model.errors import InvalidSpec
from scheduler.policy_loading import load_score_function
from sim.errors import BadValue
from sim.replay.baselines import BASELINES

AGENTS_PREFIX = "fofoca-"
"""Selects the agents' policy where a baseline has the same name."""


def placement_config(policy: str) -> SchedulerConfig:
    """Return the default configuration with one of the agents' policies. This imports a `module:function`.

    Raises BadValue if there is no such policy, and PolicyError if its module fails.
    """
    name = policy.removeprefix(AGENTS_PREFIX)
    try:
        function = load_score_function(name, str(Path.cwd()))
    except InvalidSpec as error:
        raise BadValue("placement policy", policy, error.expected) from None
    return SchedulerConfig(policy=name, score_function=function)


def agents_policy(name: str) -> str:
    """Return the name under which a replay of tasks runs one of the agents' policies, and never a baseline."""
    return name if ":" in name else AGENTS_PREFIX + name.removeprefix(AGENTS_PREFIX)


def check_policy(policy: str) -> None:
    """Raise BadValue unless a replay of tasks can use the policy."""
    if ":" in policy:
        placement_config(policy)
    elif policy not in BASELINES and policy.removeprefix(AGENTS_PREFIX) not in PLACEMENT_POLICIES:
        names = [*BASELINES, *(AGENTS_PREFIX + name for name in PLACEMENT_POLICIES)]
        raise BadValue("policy", policy, f"Use one of {', '.join(names)}, or MODULE:FUNCTION.")
