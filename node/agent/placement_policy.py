"""Load the placement policy of the agent's configuration, and report its failures."""

from node.base import logs
from node.config.sections import SchedulingSection
from scheduler.model.errors import InvalidSpec
from scheduler.placement.custom_score import PolicyError, ScoreFunction
from scheduler.policy_loading import load_score_function

log = logs.get("agent")


def configured_score_function(settings: SchedulingSection) -> ScoreFunction | None:
    """Return the operator's score function, if there is a usable one. A broken policy must not keep a node down."""
    try:
        return load_score_function(settings.policy, settings.policy_directory)
    except (InvalidSpec, PolicyError) as error:
        report_policy_error(error)
        return None


def report_policy_error(error: Exception) -> None:
    log.exception(
        "the placement policy failed, so this agent uses best-fit until you fix the policy and restart the agent",
        error=str(error),
    )
