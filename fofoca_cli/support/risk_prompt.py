"""Ask the user on a terminal before an operation that can lose or corrupt data.

scheduler/model/risk.py makes the decision. Every client from `connect.agents` uses `TERMINAL`, so a command needs no
code of its own for the risks that an agent reports.
"""

import os
import sys
from collections.abc import Sequence

from fofoca.local_system import is_in_foreground
from fofoca.warning_kinds import WarningText
from node.base.errors import Conflict
from node.base.plain_text import printable
lazy from scheduler.model.risk import ConfirmationRequired, Consent, Risk, RiskRefused, require_consent

ANSWER_BYTES_MAX = 4096


def print_warning(warning: WarningText) -> None:
    """Print a warning on stderr, after any output that is still buffered."""
    sys.stdout.flush()
    print(f"fofoca: warning: {printable(warning)}", file=sys.stderr)


class TerminalPrompt:
    """Prints questions and warnings on stderr, and reads answers from the terminal."""

    def __init__(self) -> None:
        self.printed: set[str] = set()
        """The warnings that have been printed, so that none appears twice."""
        self.answers_fd = 0
        """The terminal's file descriptor. A command that reads its data from stdin sets this to 2."""
        self.accepted: set[str] = set()
        """The codes of the risks that the command's options accept."""
        self.confirmed: set[str] = set()
        """The dangers that the user has confirmed, so that a deployment does not repeat the questions of its plan."""
        self.changes_nothing = False
        """Whether the command only shows a plan, and therefore asks no questions."""

    def consent(self) -> list[str]:
        """Return the codes of the accepted risks, followed by `ask` if a person can answer."""
        codes = sorted(self.accepted)
        if self.can_ask():
            codes.append("ask")
        return codes

    def can_ask(self) -> bool:
        """Return whether the command makes changes, and runs in the foreground of a terminal."""
        if self.changes_nothing or not (os.isatty(self.answers_fd) and sys.stderr.isatty()):
            return False
        return is_in_foreground(self.answers_fd)

    def confirm(self, dangers: Sequence[str]) -> None:
        """Ask whether to continue. Raises Conflict unless the answer is yes."""
        if self.confirmed.issuperset(dangers):
            return
        if self._answer(*dangers, "Continue? [y/N] ").strip() not in (b"y", b"yes"):
            raise Conflict("The operation was cancelled, because it was not confirmed.", code="not-confirmed")
        self.confirmed.update(dangers)

    def ask(self, question: str) -> bool:
        """Repeat a question until the answer is yes or no. Raises Conflict at the end of the input."""
        while answer := self._answer(f"{question} [y/n] "):
            if answer.strip() in (b"y", b"yes", b"n", b"no"):
                return answer.strip().startswith(b"y")
        raise Conflict("The operation was cancelled, because the question was not answered.", code="not-confirmed")

    def _answer(self, *lines: str) -> bytes:
        sys.stdout.flush()
        print(*map(printable, lines), sep="\n", end="", file=sys.stderr, flush=True)
        try:
            return os.read(self.answers_fd, ANSWER_BYTES_MAX).lower()
        except OSError as error:
            raise Conflict(f"Cannot read the answer from the terminal: {error.strerror}.") from None

    def warn(self, warning: WarningText) -> None:
        if warning not in self.printed:
            self.printed.add(warning)
            print_warning(warning)

    def check_risks(self, *risks: Risk) -> None:
        """Ask or refuse in a command that works without an agent. Raises Conflict if it must not continue."""
        try:
            require_consent(risks, Consent(frozenset(self.accepted), self.can_ask()))
        except ConfirmationRequired as required:
            self.confirm([risk.danger for risk in required.risks])
        except RiskRefused as refused:
            raise Conflict(str(refused), code=refused.error_code) from None


TERMINAL = TerminalPrompt()
