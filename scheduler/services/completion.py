"""Services whose instances may end: those of a Compose file that does not say `restart: always`.

One that ended with exit code 0 has done its work. Kept as a label, which all releases preserve.
"""

from __future__ import annotations

from collections.abc import Iterable

LABEL = "restart=on-failure"


def may_complete(labels: Iterable[str]) -> bool:
    return LABEL in labels
