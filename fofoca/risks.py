"""The risks of a wrong or lost result that the client detects itself. scheduler/model/risk.py lists all codes."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from fofoca.errors import Conflict, IncompleteResults
from fofoca.transport.agents import Agents
from fofoca.warning_kinds import WarningText, as_cost

OMITTED_FILES = "omitted-files"
OUTSIDE_PATHS = "outside-paths"
MISSING_RESULTS = "missing-results"
DIFFERENT_RESULTS = "different-results"


class Danger(NamedTuple):
    """A reason why a result could be wrong or lost. `text` has complete sentences, including the remedy."""

    code: str
    text: str


def require_consent(agents: Agents, dangers: Sequence[Danger]) -> None:
    """Ask on a terminal about the dangers that the user has not accepted. Raises Conflict elsewhere."""
    if not (remaining := [danger for danger in dangers if not is_accepted(agents, danger.code)]):
        return
    if agents.risk_prompt is None or not agents.risk_prompt.can_ask():
        raise Conflict(409, {"code": remaining[0].code, "detail": _refusal(agents, remaining)})
    agents.risk_prompt.confirm([danger.text for danger in remaining])


def require_complete(
    agents: Agents, dangers: Sequence[Danger], warn: Callable[[WarningText], None], paths: Sequence[Path] = ()
) -> None:
    """Report the defects of a finished transfer. Raises IncompleteResults unless the user has accepted all of them."""
    if not all(is_accepted(agents, danger.code) for danger in dangers):
        raise IncompleteResults(_refusal(agents, dangers), paths)
    for danger in dangers:
        warn(as_cost(danger.text))


def is_accepted(agents: Agents, code: str) -> bool:
    return code in (agents.accepted_risks if agents.risk_prompt is None else agents.risk_prompt.consent())


def _refusal(agents: Agents, dangers: Sequence[Danger]) -> str:
    codes = sorted({danger.code for danger in dangers})
    if agents.risk_prompt is None:
        advice = f"To accept this, use a client with `accept_risks={codes}`."
    else:
        advice = f"To accept this, add --accept-risk {','.join(codes)}."
    return " ".join([*dict.fromkeys(danger.text for danger in dangers), advice])
