"""The tests of each release that fail with the current code, and the reasons.

A valid reason is a corrected result, a reworded message, closed access to another person's account, or a test of
internal code. Any other failure means that a released program breaks, so fix the product instead.
"""

from __future__ import annotations

from typing import NamedTuple


class Difference(NamedTuple):
    """An expected failure.

    `test`: the test's ID or the start of it, relative to `tests/`.
    `error`: a part of the error message, so that the entry hides no other failure of the test.
    `reason`: why the change breaks no released program.
    """

    test: str
    error: str
    reason: str


_NO_TEMPLATES = "It tests the internal templates for single tasks. The agent now sets up these containers itself."
DIFFERENCES: dict[str, tuple[Difference, ...]] = {
    "ca3f6de": (
        Difference("end_to_end/test_lxc_templates.py", "'placeholder' in", _NO_TEMPLATES),
        Difference("end_to_end/test_lxc_templates.py::test_failure_to_write", "Regex pattern", _NO_TEMPLATES),
    ),
}

_NEEDS_CHECKOUT = "It builds a package from its own checkout, which contains only links to the current code."
OMITTED = {
    "tests/end_to_end/test_debian_package.py": _NEEDS_CHECKOUT,
    "tests/end_to_end/test_pip_install.py": _NEEDS_CHECKOUT,
}
"""The files that run only if the command line names them."""


def differences_from(commit: str) -> tuple[Difference, ...]:
    return DIFFERENCES.get(commit[:7], ())
