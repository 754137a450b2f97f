"""Tests for `KeyedLocks`: mutual exclusion per key, FIFO order, and cleanup of unused keys."""

from math import inf

import trio
import trio.testing

from node.base.keyed_locks import KeyedLocks


async def test_lock_is_granted_in_fifo_order(autojump_clock: trio.testing.MockClock) -> None:
    locks = KeyedLocks()
    order = list[int]()
    inside = list[int]()

    async def contend(number: int) -> None:
        await trio.sleep(number / 10)
        async with locks.acquire("a"):
            inside.append(number)
            assert inside == [number]
            await trio.sleep(1)
            inside.remove(number)
            order.append(number)

    async with trio.open_nursery() as nursery:
        for number in range(5):
            nursery.start_soon(contend, number)
    assert order == [0, 1, 2, 3, 4]
    assert "a" not in locks


async def test_different_keys_have_independent_locks(autojump_clock: trio.testing.MockClock) -> None:
    locks = KeyedLocks()
    async with locks.acquire("a"):
        with trio.fail_after(1):
            async with locks.acquire("b"):
                assert "b" in locks
    assert "b" not in locks


async def test_waiter_proceeds_without_lock_at_deadline(
    autojump_clock: trio.testing.MockClock,
) -> None:
    locks = KeyedLocks()
    log = list[str]()

    async def hold() -> None:
        async with locks.acquire("a"):
            await trio.sleep(10)
            log.append("held")

    async def late(deadline_s: float, name: str) -> None:
        async with locks.acquire("a", deadline_s):
            log.append(name)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(hold)
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(late, trio.current_time() + 1, "late")
        nursery.start_soon(late, inf, "patient")
    assert log == ["late", "held", "patient"]
    assert "a" not in locks


async def test_cancelled_waiter_leaves_no_entry(autojump_clock: trio.testing.MockClock) -> None:
    locks = KeyedLocks()

    async def impatient() -> None:
        with trio.move_on_after(1):
            async with locks.acquire("a"):
                raise AssertionError("two at once")

    async with locks.acquire("a"), trio.open_nursery() as nursery:
        nursery.start_soon(impatient)
    assert "a" not in locks
