"""Who asks for more than his share makes nobody else wait."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from node.containers.network.dns.fair_slots import Place, Shares

MOST, MOST_EACH = 12, 5
ASKERS = st.tuples(st.sampled_from("abc"), st.sampled_from("123"))


@given(st.lists(st.tuples(ASKERS, st.booleans()), max_size=80))
def test_no_owner_and_no_container_is_kept_out_by_others_who_have_more(
    steps: list[tuple[tuple[str, str], bool]],
) -> None:
    shares, held = Shares(MOST, MOST_EACH), dict[object, Place]()
    for number, ((owner, container), leaves) in enumerate(steps):
        if leaves:
            for name in [name for name, each in held.items() if (each.owner, each.container) == (owner, container)][:1]:
                shares.leave(held.pop(name))
            continue
        owners = Counter(each.owner for each in held.values())
        own = Counter(each.container for each in held.values() if each.owner == owner)
        place = shares.take(owner, container, lambda name=number: held.pop(name))
        if place is not None:
            held[number] = place
        elif own[container] < MOST_EACH:
            assert max(owners.values()) <= owners[owner] + 1
            assert max(own.values(), default=0) <= own[container] + 1
        assert len(held) <= MOST


def test_an_owner_who_has_all_places_gives_way_until_both_have_as_many() -> None:
    shares, gone = Shares(8, 8), list[str]()
    for number in range(8):
        shares.take("ann", f"a{number % 2}", lambda name=str(number): gone.append(name))
    taken = [shares.take("bob", "b", lambda: gone.append("bob")) for _ in range(5)]
    assert [each is not None for each in taken] == [True] * 4 + [False]
    assert gone == ["0", "1", "2", "3"], "the oldest first, by turns of its containers"
