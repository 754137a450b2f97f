"""The ways in which a call's result can differ from the local one. Each fails the call, unless the user accepts it."""

import os

from .layout import ACCEPTED_RISKS

LOST_FILES = "lost-files"
MODULE_VARIABLES = "module-variables"
REPEATED_NUMBERS = "repeated-random-numbers"
OUTDATED_UPLOADS = "outdated-uploads"
PACKAGE_VERSIONS = "package-versions"
UNSENT_MODULES = "unsent-modules"
UNSENT_VARIABLES = "unsent-variables"
UNSENT_FILES = "unsent-files"
PARTIAL_MAP = "partial-map"
CODES = (
    LOST_FILES, MODULE_VARIABLES, REPEATED_NUMBERS, OUTDATED_UPLOADS, PACKAGE_VERSIONS, UNSENT_MODULES, PARTIAL_MAP,
    UNSENT_VARIABLES, UNSENT_FILES,
)  # fmt: skip
REFUSAL = "fofoca-refusal"
"""The first argument of the RuntimeError that stands for `UnsafeCall`. The second is the message."""


def with_option(code: str, text: str) -> str:
    return f"{text} To continue anyway, pass accept_risks=[{code!r}] to the Executor."


def is_accepted(code: str) -> bool:
    """Return whether the executor of this task accepts a risk."""
    return code in os.environ.get(ACCEPTED_RISKS, "").split()


class Refusal(Exception):
    """Fails a call in a task. The client cannot import this class, and raises `UnsafeCall` instead."""

    def __init__(self, code: str, text: str) -> None:
        super().__init__(with_option(code, text))

    def __reduce__(self) -> tuple[object, ...]:
        return RuntimeError, (REFUSAL, str(self))
