"""Choose the controller of a user's sites by rendezvous hashing, so that nodes with the same member list agree.

Each member gets a hash score for the key, and the highest score wins (Thaler and Ravishankar, IEEE/ACM Transactions on
Networking 6, 1998). When a member leaves, only its own sites move.
"""

import hashlib
from collections.abc import Iterable


def controller_of(key: str, members: Iterable[str]) -> str:
    """Return the member that controls the site `key`.

    All sites of one user (b:u:USER:1, b:u:USER:2 and so on) have the same controller. Raises ValueError if `members` is
    empty.
    """
    user_key, _, _ = key.rpartition(":")
    return rendezvous_choice(user_key, members)


def user_prefix(key: str) -> str:
    """Return the part of a site's key that all sites of its user share, such as `b:u:ana:`."""
    return key[: key.rfind(":") + 1]


def rendezvous_choice(key: str, members: Iterable[str]) -> str:
    """Return the member with the highest score for `key`. Raises ValueError if `members` is empty."""
    return max(members, key=lambda member: (_score(key, member), member))


def _score(key: str, member: str) -> bytes:
    return hashlib.blake2b(f"{member}\0{key}".encode("utf-8", "surrogatepass"), digest_size=8).digest()
