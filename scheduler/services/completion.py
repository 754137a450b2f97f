"""Mark services whose instances may complete: those from a Compose file without `restart: always`.

Such an instance is not restarted after it exits with code 0. The mark is stored as a label, which all releases
preserve.
"""

from __future__ import annotations

from collections.abc import Iterable

LABEL = "restart=on-failure"


def may_complete(labels: Iterable[str]) -> bool:
    return LABEL in labels
