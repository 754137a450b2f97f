"""Skips for the tests that this machine forbids.

The marker `root` needs the privileges of a real host, and `root(confined=True)` needs only those of root in a default
Docker container. Both make a test long. A quick test uses `needs_root_account`.
"""

from pathlib import Path

import pytest

from node.host import privileges

CONFINED = Path(__file__).parents[1] / "tools/confined"


def root_skip(*, confined: bool = False) -> pytest.MarkDecorator:
    """Return the skip condition for the arguments of a `root` marker."""
    granted = privileges.probe()
    is_permitted = granted.is_root if confined else granted.can_isolate
    return pytest.mark.skipif(not is_permitted, reason=granted.restriction)


needs_root_account = root_skip(confined=True)
