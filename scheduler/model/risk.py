"""Decide whether an operation that can lose or corrupt data continues, needs a confirmation, or is refused.

A request is refused unless it accepts each of its risks. A person on a terminal is asked instead.
"""

import enum
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from scheduler.model.errors import OperationNotAllowed

ASK = "ask"


class RiskCode(enum.StrEnum):
    """The stable identifier of a risk."""

    SHARED_VOLUME = "shared-volume"
    ABANDONED_VOLUMES = "abandoned-volumes"
    ABANDONED_IMAGES = "abandoned-images"
    ABANDONED_HISTORY = "abandoned-history"
    RUNNING_WRITERS = "running-writers"
    MISSING_VOLUME = "missing-volume"
    OVERWRITTEN_VOLUME = "overwritten-volume"
    MISSING_SUBDIRECTORY = "missing-subdirectory"
    IN_USE = "in-use"
    EPHEMERAL_VOLUME = "ephemeral-volume"
    EXISTING_FILES = "existing-files"
    CHANGED_IMAGE = "changed-image"
    SPLIT_KEYS = "split-keys"
    INEXACT_COPY = "inexact-copy"
    SHARED_OUTPUT = "shared-output"
    WIDER_ACCESS = "wider-access"
    SLURM_DIFFERENCES = "slurm-differences"
    # Clients detect these risks themselves (fofoca/risks.py).
    OMITTED_FILES = "omitted-files"
    OUTSIDE_PATHS = "outside-paths"
    MISSING_RESULTS = "missing-results"
    DIFFERENT_RESULTS = "different-results"


class Risk(NamedTuple):
    """One way in which an operation can lose or corrupt data. The texts are complete sentences."""

    code: RiskCode
    danger: str
    """The effect of the operation if it continues."""
    remedy: str = ""
    """A way to avoid the danger."""
    option: str = ""
    """The option that accepts the risk, if its commands have one besides `--accept-risk CODE`."""


class Consent(NamedTuple):
    """The caller's answers."""

    accepted: frozenset[str] = frozenset()
    """The codes of the risks that the user has accepted."""
    can_confirm: bool = False
    """Whether the caller can ask the user and repeat the request."""

    @classmethod
    def parse(cls, text: str) -> Consent:
        """Parse a comma-separated list of risk codes and `ask`."""
        words = frozenset(word.strip() for word in text.split(","))
        return cls(accepted=words - {ASK, ""}, can_confirm=ASK in words)


class UnacceptedRisks(OperationNotAllowed):
    """An operation has risks that the caller has not accepted. Nothing was changed."""

    risks: tuple[Risk, ...]


class RiskRefused(UnacceptedRisks):
    """Nobody can be asked about the risks. The error's code is that of the first one."""

    def __init__(self, risks: Sequence[Risk]) -> None:
        sentences = dict.fromkeys(text for risk in risks for text in (risk.danger, risk.remedy) if text)
        options = dict.fromkeys(risk.option or f"--accept-risk {risk.code}" for risk in risks)
        super().__init__(" ".join([*sentences, f"To continue anyway, add {' '.join(options)}."]), code=risks[0].code)
        self.risks = tuple(risks)


class ConfirmationRequired(UnacceptedRisks):
    """The caller must ask the user before it repeats the request."""

    error_code = "confirmation-required"

    def __init__(self, risks: Sequence[Risk]) -> None:
        super().__init__(" ".join([*(risk.danger for risk in risks), "Confirm the request to continue."]))
        self.risks = tuple(risks)


def require_consent(risks: Iterable[Risk], consent: Consent) -> None:
    """Raise RiskRefused or ConfirmationRequired unless the user has accepted every risk."""
    if remaining := [risk for risk in risks if risk.code not in consent.accepted]:
        raise ConfirmationRequired(remaining) if consent.can_confirm else RiskRefused(remaining)
