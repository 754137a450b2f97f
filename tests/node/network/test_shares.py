"""Tests that a client that exceeds its fair share cannot block other clients."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from node.network.dns.fair_slots import FairSlot, FairSlots

SLOTS_MAX = 12
SLOTS_PER_CONTAINER_MAX = 5
REQUESTERS = st.tuples(st.sampled_from("abc"), st.sampled_from("123"))


@given(st.lists(st.tuples(REQUESTERS, st.booleans()), max_size=80))
def test_no_owner_or_container_is_starved_of_shared_slots_by_a_heavier_user(
    steps: list[tuple[tuple[str, str], bool]],
) -> None:
    shares = FairSlots(SLOTS_MAX, SLOTS_PER_CONTAINER_MAX)
    held = dict[object, FairSlot]()
    for number, ((owner, container), leaves) in enumerate(steps):
        if leaves:
            for name in [name for name, slot in held.items() if (slot.owner, slot.container) == (owner, container)][:1]:
                shares.release(held.pop(name))
            continue
        owners = Counter(slot.owner for slot in held.values())
        per_container = Counter(slot.container for slot in held.values() if slot.owner == owner)
        slot = shares.acquire(owner, container, lambda name=number: held.pop(name))
        if slot is not None:
            held[number] = slot
        elif per_container[container] < SLOTS_PER_CONTAINER_MAX:
            assert max(owners.values()) <= owners[owner] + 1
            assert max(per_container.values(), default=0) <= per_container[container] + 1
        assert len(held) <= SLOTS_MAX


def test_owner_with_all_slots_is_preempted_until_shares_are_equal() -> None:
    shares = FairSlots(8, 8)
    evicted = list[str]()
    for number in range(8):
        shares.acquire("ann", f"a{number % 2}", lambda name=str(number): evicted.append(name))
    taken = [shares.acquire("bob", "b", lambda: evicted.append("bob")) for _ in range(5)]
    assert [slot is not None for slot in taken] == [True] * 4 + [False]
    assert evicted == ["0", "1", "2", "3"], "the oldest first, by turns of its containers"
