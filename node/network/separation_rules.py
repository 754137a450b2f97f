"""Generate the part of both tables that separates one owner's projects (see scheduler/services/segments.py).

The kernel evaluates `Access.refuses`. Each group has a number, and the maps `first_group` and `next_group` link the
groups of a source address into a list that ends with 0. An address therefore needs a few elements, however many other
addresses it is separated from.

The packet's priority holds the current group, and is 0 again afterwards. The mark cannot, because the check runs before
routing, for which the host's own rules may have set a mark.

The `inet` table has a second copy of the sets for the tasks in the address book, which `remote_rules.py` checks. A
listing can be outdated, so a packet that this copy refuses must cause an exchange before it is dropped.
"""

from collections.abc import Iterator, Mapping, Set
from itertools import count, product

from cluster.address_book import Scope
from node.network.set_elements import FAMILY_NUMBERS, Element, ElementChange, Value
from scheduler.model.job import JobSpec
from scheduler.model.spec.networking import SEGMENTS_MAX
from scheduler.services.segments import Access, access_for

Members = dict[tuple[str, str], Access]
"""The access of each (owner, address). Groups of different owners are unrelated."""
Pairs = frozenset[tuple[str, str]]
"""The blocked (source, destination) addresses, which release 0.10 stores."""

GROUPS_MAX = SEGMENTS_MAX + 8
"""The longest list of groups that is checked. An address with outdated owners has their groups too."""
LISTED = "listed_"
"""The prefix of the second copy of the sets."""


def sets(prefix: str) -> str:
    return f"""
  map {prefix}first_group4 {{ type ipv4_addr : classid; }}
  map {prefix}first_group6 {{ type ipv6_addr : classid; }}
  map {prefix}next_group4 {{ type classid . ipv4_addr : classid; }}
  map {prefix}next_group6 {{ type classid . ipv6_addr : classid; }}
  set {prefix}admitted4 {{ type classid . ipv4_addr; }}
  set {prefix}admitted6 {{ type classid . ipv6_addr; }}
  set {prefix}refused4 {{ type classid . ipv4_addr; }}
  set {prefix}refused6 {{ type classid . ipv6_addr; }}"""


def chains(name: str, prefix: str, verdict: str) -> str:
    """Return the chain `NAME_projects`, which gives `verdict` to the packets that the sets with `prefix` refuse."""
    check_next_group = f"""
    jump {name}_group
    meta priority none return"""
    return f"""
  chain {name}_group {{
    meta priority . ip daddr @{prefix}refused4 meta priority set none {verdict}
    meta priority . ip6 daddr @{prefix}refused6 meta priority set none {verdict}
    meta priority . ip daddr @{prefix}admitted4 meta priority set none return
    meta priority . ip6 daddr @{prefix}admitted6 meta priority set none return
    meta priority set meta priority . ip saddr map @{prefix}next_group4
    meta priority set meta priority . ip6 saddr map @{prefix}next_group6
  }}
  chain {name}_groups {{{check_next_group * GROUPS_MAX}
    {verdict}
  }}
  chain {name}_projects {{
    meta priority set ip saddr map @{prefix}first_group4 goto {name}_groups
    meta priority set ip6 saddr map @{prefix}first_group6 goto {name}_groups
  }}"""


CHAINS = sets("") + chains("check", "", "drop")


class SeparationSets:
    """The immutable contents of the sets. Groups keep their `previous` numbers, so that a change stays small."""

    def __init__(self, members: Members, previous: SeparationSets | None = None) -> None:
        self.members = members
        old_numbers = previous._numbers if previous is not None else {}
        taken = set(old_numbers.values())
        free = (number for number in count(1) if number not in taken)
        accesses = dict.fromkeys((owner, access) for (owner, _), access in members.items())
        groups = dict.fromkeys((owner, group) for owner, access in accesses for part in access for group in part)
        self._numbers: dict[tuple[str, str], int] = {group: old_numbers.get(group) or next(free) for group in groups}

    def change_from(self, previous: SeparationSets, table: str, prefix: str = "") -> ElementChange:
        addresses = {address for (_, address), _ in self.members.items() ^ previous.members.items()}
        before, after = set(previous._elements(addresses, prefix)), set(self._elements(addresses, prefix))
        return ElementChange(table, deleted=[*before - after], added=[*after - before])

    def refuses(self, owner: str, source: str, destination: str) -> bool:
        client, server = self.members.get((owner, source)), self.members.get((owner, destination))
        return client is not None and server is not None and server.refuses(client)

    def _elements(self, addresses: Set[str], prefix: str) -> Iterator[Element]:
        lists: dict[str, list[int]] = {}
        for owner, address in sorted(key for key in self.members if key[1] in addresses):
            access = self.members[owner, address]
            lists.setdefault(address, []).extend(self._numbers[owner, group] for group in access.groups)
            for name, groups in (("admitted", access.admitted), ("refused", access.refused)):
                for group in groups:
                    yield from _in_tables(prefix, name, address, self._numbers[owner, group])
        for address, numbers in lists.items():
            for number, following in zip([0, *numbers], [*numbers, 0], strict=True):
                yield from _in_tables(prefix, "next_group" if number else "first_group", address, number, following)


def _in_tables(prefix: str, name: str, address: str, group: int, following: int | None = None) -> Iterator[Element]:
    key = Value.priority(group).concatenate(Value.address(address)) if group else Value.address(address)
    data = None if following is None else Value.priority(following)
    for family in ("inet",) if prefix else FAMILY_NUMBERS:
        yield Element(family, f"{prefix}{name}{6 if ':' in address else 4}", key, data)


def scope_of(spec: JobSpec) -> Scope:
    return Scope(spec.project, spec.networking.segments, bool(spec.networking.isolated))


def from_scopes(scopes: Mapping[tuple[str, str], Scope]) -> Members:
    return {key: access_for(each.project, each.segments, is_isolated=each.is_isolated) for key, each in scopes.items()}


def from_pairs(pairs: Pairs) -> Members:
    """Return members that block these pairs. Their owner is "", whose groups are checked first."""
    sources: dict[str, set[str]] = {source: set() for source, _ in pairs}
    for source, destination in pairs:
        sources.setdefault(destination, set()).add(source)
    return {("", address): Access((address,), frozenset(), frozenset(refused)) for address, refused in sources.items()}


def to_pairs(members: Mapping[tuple[str, str], Access]) -> Iterator[tuple[str, str]]:
    """Yield the pairs that these members block. Their number is quadratic."""
    classes: dict[tuple[str, bool], dict[Access, list[str]]] = {}
    for (owner, address), access in members.items():
        classes.setdefault((owner, ":" in address), {}).setdefault(access, []).append(address)
    for addresses in classes.values():
        for client, server in product(addresses, repeat=2):
            if server.refuses(client):
                yield from product(addresses[client], addresses[server])
