"""Decide whether an operation that can lose or corrupt data continues, needs a confirmation, or is refused.

Scripts and API clients continue with a warning, and a person on a terminal is asked first. The setting
`safety/default refuse_risky=true` refuses the operation for both.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import NamedTuple

from scheduler.model.errors import OperationNotAllowed

ASK = "ask"


class RiskCode(enum.StrEnum):
    """The stable identifier of a risk."""

    SHARED_VOLUME = "shared-volume"
    ABANDONED_VOLUMES = "abandoned-volumes"
    ABANDONED_IMAGES = "abandoned-images"
    ABANDONED_HISTORY = "abandoned-history"
    ADOPTED_SERVICE = "adopted-service"
    MISSING_VOLUME = "missing-volume"
    OVERWRITTEN_VOLUME = "overwritten-volume"
    MISSING_SUBDIRECTORY = "missing-subdirectory"
    IN_USE = "in-use"
    EPHEMERAL_VOLUME = "ephemeral-volume"
    EXISTING_FILES = "existing-files"
    CHANGED_IMAGE = "changed-image"
    SPLIT_KEYS = "split-keys"
    UNENFORCED_LIMIT = "unenforced-limit"


class Risk(NamedTuple):
    """One way in which an operation can lose or corrupt data. The texts are complete sentences."""

    code: RiskCode
    danger: str
    """The effect of the operation if it continues."""
    remedy: str = ""
    """A way to avoid the danger."""
    option: str = ""
    """The command's option that accepts the risk even where risky operations are refused, if there is one."""

    @property
    def warning(self) -> str:
        if not self.option:
            return self.danger
        return f"{self.danger} Add {self.option} to suppress this warning."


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


class RiskRefused(OperationNotAllowed):
    """The operator's setting refuses a risky operation. The error's code is the risk's."""

    def __init__(self, risk: Risk) -> None:
        override = f"To continue anyway, add {risk.option}." if risk.option else ""
        sentences = (risk.danger, "This cluster refuses risky operations.", risk.remedy, override)
        super().__init__(" ".join(filter(None, sentences)), code=risk.code)
        self.risk = risk


class ConfirmationRequired(OperationNotAllowed):
    """The caller must ask the user before it repeats the request. Nothing was changed."""

    error_code = "confirmation-required"

    def __init__(self, risks: Sequence[Risk]) -> None:
        super().__init__(" ".join([*(risk.danger for risk in risks), "Confirm the request to continue."]))
        self.risks = tuple(risks)


def risks_to_warn_about(risks: Sequence[Risk], consent: Consent, *, refuse: bool) -> list[Risk]:
    """Return the risks that the user has not accepted, if the operation may continue.

    `refuse` is the operator's setting. Raises RiskRefused or ConfirmationRequired if the operation must not continue.
    """
    remaining = []
    for risk in risks:
        can_be_accepted = not refuse or risk.option
        if risk.code not in consent.accepted or not can_be_accepted:
            remaining.append(risk)
    if remaining and refuse:
        raise RiskRefused(remaining[0])
    if remaining and consent.can_confirm:
        raise ConfirmationRequired(remaining)
    return remaining
