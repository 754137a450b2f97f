"""The child process that runs the operator's submission rule. Its arguments are the rule and its directory.

It reads one submission per line, and writes one `Verdict` per line. The first line reports whether the rule has loaded.
"""

import os
import sys
import traceback
from collections.abc import Iterator

import msgspec

from scheduler.model.errors import InvalidSpec
from scheduler.placement.custom_score import PolicyError
from scheduler.policy_loading import load_function
from scheduler.settings.submit_rule import Submission, apply_rule


class Verdict(msgspec.Struct, frozen=True):
    outcome: Submission | str = ""
    """The changed request, or the message of a refusal."""
    failure: str = ""
    """The error or traceback of a rule that has failed."""


def _verdicts(name: str, directory: str) -> Iterator[Verdict]:
    try:
        rule = load_function(name, directory, "submission rule", "job")
        yield Verdict()
        for line in sys.stdin.buffer:
            yield Verdict(apply_rule(rule, msgspec.json.decode(line, type=Submission)))
    except InvalidSpec as error:
        yield Verdict(failure=error.expected)
    except PolicyError as error:
        yield Verdict(failure="".join(traceback.format_exception(error.__cause__)))


if __name__ == "__main__":
    responses = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # The rule's prints belong in the agent's log.
    for verdict in _verdicts(*sys.argv[1:]):
        sys.stdout.flush()
        responses.write(msgspec.json.encode(verdict) + b"\n")
        responses.flush()
