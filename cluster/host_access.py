"""Decide which containers the processes of a host's accounts may connect to. `address_book.py` supplies the containers.

Only the sender's kernel has a socket's account, so the sending host decides. For another node's container, it uses the
*targets* in that node's listing: the instances of services, and the addresses that this host has asked it to *watch*.

A target can be outdated. An account's packets therefore leave with the *gateway* address of their host's pool, and the
receiver fences that address as it does the containers of the pool. The packets of root have the host's own address.
"""

from collections.abc import Iterable, Iterator, Mapping

import msgspec

EVERYONE = ""
"""The owner for which an open container's address is disclosed."""


class Target(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An address of a container, with the facts that decide which accounts may connect to it."""

    address: str
    owner: str
    is_open: bool = False

    @property
    def audiences(self) -> tuple[str, ...]:
        return (self.owner, EVERYONE) if self.is_open else (self.owner,)


class Account(msgspec.Struct, frozen=True, gc=False):
    """A host account may connect to the local containers with this owner's mark."""

    mark: int
    uid: int


class Reachable(msgspec.Struct, frozen=True, gc=False):
    """A host account may connect to a remote address."""

    uid: int
    address: str


class Opened(msgspec.Struct, frozen=True, gc=False):
    """All host accounts may connect to a remote address with TCP and ping."""

    address: str


class Gateway(msgspec.Struct, frozen=True, gc=False):
    """A peer's host has checked the account of every packet from this address."""

    address: str


HostEntry = Account | Reachable | Opened | Gateway
Uids = Mapping[str, tuple[int, ...]]
"""For each owner that has been looked up, the accounts of this host that count as that owner."""


def local_entries(marks: Mapping[str, int], uids: Uids) -> Iterator[HostEntry]:
    for owner, mark in marks.items():
        yield from (Account(mark, uid) for uid in uids.get(owner, ()))


def remote_entries(targets: Iterable[Target], uids: Uids) -> Iterator[HostEntry]:
    for target in targets:
        yield from (Reachable(uid, target.address) for uid in uids.get(target.owner, ()))
        if target.is_open:
            yield Opened(target.address)
