"""Tests for job IDs, which encode the home's number and a sequence number in an integer that every client can parse."""

from decimal import Decimal

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.base.notation.task_ranges import id_of_element
from scheduler.core.records import JOBS, META
from scheduler.home.job_ids import last_sequence
from scheduler.model.events import BeginTimeline, SubmitJob
from scheduler.model.job import ArrayRange
from scheduler.model.job_id import NODE_NUMBER_MAX, SHORT_NUMBER_MAX, element_id, home_number, make_job_id, split_job_id
from scheduler.model.timeline import LONG_IDS, SHORT_IDS, ZERO_UNIX_S, first_sequence
from scheduler.queries.job_list import JobFilter
from tests.scheduler.executor.harness import Node, spec

SHORT = st.integers(1, SHORT_NUMBER_MAX)
LONG = st.integers(SHORT_NUMBER_MAX + 1, NODE_NUMBER_MAX)
JOBS_OF_HOMES = st.one_of(
    st.tuples(st.integers(1, SHORT_IDS.highest - 1), SHORT), st.tuples(st.integers(1, LONG_IDS.highest - 1), LONG)
)


@given(JOBS_OF_HOMES)
def test_job_id_round_trips_sequence_and_home_number(job: tuple[int, int]) -> None:
    assert split_job_id(make_job_id(*job)) == job


@given(JOBS_OF_HOMES, st.integers(1, 1000))
def test_job_ids_of_a_home_increase(job: tuple[int, int], later: int) -> None:
    sequence, number = job
    assert make_job_id(sequence, number) < make_job_id(sequence + later, number)


@given(st.integers(1, 2**53), SHORT)
def test_job_ids_of_first_release_keep_their_meaning(sequence: int, number: int) -> None:
    assert make_job_id(sequence, number) == sequence * 1000 + number
    assert home_number(sequence * 1000 + number) == number


@given(JOBS_OF_HOMES)
def test_job_id_survives_conversion_to_double(job: tuple[int, int]) -> None:
    job_id = make_job_id(*job)
    assert int(Decimal(repr(float(job_id)))) == job_id < 10**18


def test_first_ids_of_ten_thousand_homes_are_unique_and_short() -> None:
    first = [make_job_id(1, number) for number in range(1, 10_001)]
    assert len(set(first)) == 10_000
    assert first[6] == 1007
    assert first[1233] == 11_234_000
    assert max(first) < 2**31


@pytest.mark.parametrize(("before", "after"), [(9, 1234), (1234, 9), (9, 10), (1234, 1235)])
def test_renumbered_home_still_owns_old_jobs_and_reuses_no_id(before: int, after: int) -> None:
    node = Node(number=before)
    now_s = ZERO_UNIX_S + 10**7
    node.handle(BeginTimeline("a", first_sequence(now_s, before)))
    issued = [submit(node) for _ in range(3)]
    node.number = after
    node.boot()
    now_s += 100
    node.handle(BeginTimeline("b", first_sequence(now_s, after, last_sequence(node.disk, after))))
    issued += [submit(node) for _ in range(3)]
    assert [home_number(job_id) for job_id in issued] == [before] * 3 + [after] * 3
    for _ in range(2):
        assert all(node.machine._parts.home.job_ids.has_issued(job_id) for job_id in issued)
        assert not node.machine._parts.home.job_ids.has_issued(issued[-1] + issued[-1] - issued[-2])
        node.boot()
    assert submit(node) > issued[-1]
    node.disk[JOBS].clear()
    assert last_sequence(node.disk, before) == split_job_id(issued[2])[0], "it may get its old number back"


def submit(node: Node) -> int:
    outcome = node.machine.handle(node.now, SubmitJob("ana", spec(1), 0.0))
    node.apply_outcome(outcome)
    assert isinstance(outcome.answer, int)
    return outcome.answer


def test_deleting_job_row_does_not_free_its_id() -> None:
    node = Node(number=1234)
    node.handle(BeginTimeline("a"))
    last = [submit(node) for _ in range(3)][-1]
    node.disk[JOBS].clear()
    node.disk[META]["sequence"] = b"3"
    node.boot()
    assert submit(node) > last


def submit_array(node: Node, array: ArrayRange, unix_s: float = ZERO_UNIX_S + 10**7) -> int:
    outcome = node.machine.handle(node.now, SubmitJob("ana", msgspec.structs.replace(spec(1), array=array), unix_s))
    node.apply_outcome(outcome)
    assert isinstance(outcome.answer, int)
    return outcome.answer


@pytest.mark.parametrize("number", [7, 1234])
def test_each_array_element_has_unique_job_id(number: int) -> None:
    """As in Slurm, the last element shares the array's ID, which refers to all elements."""
    node = Node(number=number)
    before = submit(node)
    arrays = [ArrayRange(0, 9), ArrayRange(3, 9, 2), ArrayRange(0, 40, 1, 0, ((0, 1), (40, 40)))]
    jobs = [submit_array(node, array) for array in arrays]
    after = submit(node)
    for _ in range(2):
        seen = {before, after}
        for job, array in zip(jobs, arrays, strict=True):
            stored = node.machine.spec(job).array
            assert stored is not None
            ids = {index: id_of_element(job, index, stored) for index in array.indices()}
            assert ids.pop(array.indices()[-1]) == job
            assert {id_: node.machine.element(id_) for id_ in ids.values()} == {i: (job, at) for at, i in ids.items()}
            assert seen.isdisjoint({job, *ids.values()})
            seen |= {job, *ids.values()}
            assert max(seen) < 2**32
        assert [node.machine.element(job_id) for job_id in (before, *jobs, after)] == [None] * 5
        assert node.machine.element(make_job_id(split_job_id(after)[0] + 1, number)) is None
        node.boot()
    assert submit(node) > after


def test_job_filter_by_element_id_finds_array() -> None:
    node = Node(number=7)
    job = submit_array(node, ArrayRange(0, 4))
    (listed,) = node.machine.jobs(JobFilter(ids=frozenset({element_id(job, 2, 5), element_id(job, 3, 5)})))
    assert listed.id == job
    assert not node.machine.jobs(JobFilter(ids=frozenset({submit(node) + 1000})))


def test_stored_sequence_skips_element_ids_for_older_releases() -> None:
    """A release without element IDs reads only the newest job's ID and the stored sequence number."""
    node = Node(number=7)
    job = submit_array(node, ArrayRange(0, 99))
    assert int(node.disk[META]["sequence"]) == split_job_id(job)[0] + 99


def test_array_gets_no_element_ids_if_they_would_outrun_the_clock() -> None:
    """A later timeline starts at a sequence number derived from the time, and must not reissue these IDs."""
    node = Node(number=1234)
    now_s = ZERO_UNIX_S + 10**7
    node.handle(BeginTimeline("a", first_sequence(now_s, 1234)))
    few, many = (node.machine.spec(submit_array(node, ArrayRange(0, last), now_s + 10)).array for last in (99, 9_999))
    assert few is not None
    assert many is not None
    assert (few.elements_have_ids, many.elements_have_ids) == (True, False)
    unset = node.machine.spec(submit_array(node, ArrayRange(0, 1), 0.0)).array
    assert unset is not None
    assert not unset.elements_have_ids
