"""An id names its home and its place among that home's jobs, and stays a number that everybody can read."""

from __future__ import annotations

from decimal import Decimal

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.base.notation.task_ranges import id_of_element
from scheduler.core.records import JOBS, META
from scheduler.home.job_ids import last_sequence
from scheduler.job_list import JobFilter
from scheduler.model.events import BeginTimeline, SubmitJob
from scheduler.model.job import ArrayRange
from scheduler.model.job_id import NODE_NUMBER_MAX, SHORT_NUMBER_MAX, element_id, home_number, make_job_id, split_job_id
from scheduler.model.timeline import LONG_IDS, SHORT_IDS, ZERO_UNIX_S, first_sequence
from tests.scheduler.executor.test_executor_properties import Node, spec

SHORT, LONG = st.integers(1, SHORT_NUMBER_MAX), st.integers(SHORT_NUMBER_MAX + 1, NODE_NUMBER_MAX)
JOBS_OF_HOMES = st.one_of(
    st.tuples(st.integers(1, SHORT_IDS.highest - 1), SHORT), st.tuples(st.integers(1, LONG_IDS.highest - 1), LONG)
)


@given(JOBS_OF_HOMES)
def test_an_id_says_whose_job_it_is_and_which(job: tuple[int, int]) -> None:
    assert split_job_id(make_job_id(*job)) == job


@given(JOBS_OF_HOMES, st.integers(1, 1000))
def test_the_ids_of_a_home_ascend(job: tuple[int, int], later: int) -> None:
    sequence, number = job
    assert make_job_id(sequence, number) < make_job_id(sequence + later, number)


@given(st.integers(1, 2**53), SHORT)
def test_ids_of_the_first_release_keep_their_meaning(sequence: int, number: int) -> None:
    assert make_job_id(sequence, number) == sequence * 1000 + number
    assert home_number(sequence * 1000 + number) == number


@given(JOBS_OF_HOMES)
def test_a_reader_that_keeps_numbers_as_doubles_gives_an_id_back_unchanged(job: tuple[int, int]) -> None:
    job_id = make_job_id(*job)
    assert int(Decimal(repr(float(job_id)))) == job_id < 10**18


def test_ten_thousand_homes_have_numbers_and_short_ids_to_begin_with() -> None:
    first = [make_job_id(1, number) for number in range(1, 10_001)]
    assert len(set(first)) == 10_000
    assert first[6] == 1007
    assert first[1233] == 11_234_000
    assert max(first) < 2**31


@pytest.mark.parametrize(("before", "after"), [(9, 1234), (1234, 9), (9, 10), (1234, 1235)])
def test_a_home_that_takes_another_number_answers_for_its_old_jobs_and_repeats_no_id(before: int, after: int) -> None:
    node, now_s = Node(number=before), ZERO_UNIX_S + 10**7
    node.give(BeginTimeline("a", first_sequence(now_s, before)))
    given_out = [submit(node) for _ in range(3)]
    node.number = after
    node.boot()
    now_s += 100
    node.give(BeginTimeline("b", first_sequence(now_s, after, last_sequence(node.disk, after))))
    given_out += [submit(node) for _ in range(3)]
    assert [home_number(each) for each in given_out] == [before] * 3 + [after] * 3
    for _ in range(2):
        assert all(node.machine.parts.home.job_ids.gave_out(each) for each in given_out)
        assert not node.machine.parts.home.job_ids.gave_out(given_out[-1] + given_out[-1] - given_out[-2])
        node.boot()
    assert submit(node) > given_out[-1]
    node.disk[JOBS].clear()
    assert last_sequence(node.disk, before) == split_job_id(given_out[2])[0], "it may get its old number back"


def submit(node: Node) -> int:
    outcome = node.machine.handle(node.now, SubmitJob("ana", spec(1), 0.0))
    node.take(outcome)
    assert isinstance(outcome.answer, int)
    return outcome.answer


def test_a_row_of_a_job_that_is_gone_does_not_free_its_id() -> None:
    node = Node(number=1234)
    node.give(BeginTimeline("a"))
    last = [submit(node) for _ in range(3)][-1]
    node.disk[JOBS].clear()
    node.disk[META]["sequence"] = b"3"
    node.boot()
    assert submit(node) > last


def array_of(node: Node, array: ArrayRange, unix_s: float = ZERO_UNIX_S + 10**7) -> int:
    outcome = node.machine.handle(node.now, SubmitJob("ana", msgspec.structs.replace(spec(1), array=array), unix_s))
    node.take(outcome)
    assert isinstance(outcome.answer, int)
    return outcome.answer


@pytest.mark.parametrize("number", [7, 1234])
def test_each_element_of_an_array_has_a_job_id_that_names_it_alone(number: int) -> None:
    """As in Slurm the last has the array's own, which means all of them."""
    node = Node(number=number)
    before, arrays = submit(node), [ArrayRange(0, 9), ArrayRange(3, 9, 2), ArrayRange(0, 40, 1, 0, ((0, 1), (40, 40)))]
    jobs = [array_of(node, each) for each in arrays]
    after = submit(node)
    for _ in range(2):
        seen = {before, after}
        for job, array in zip(jobs, arrays, strict=True):
            taken = node.machine.spec(job).array
            assert taken is not None
            ids = {index: id_of_element(job, index, taken) for index in array.indices()}
            assert ids.pop(array.indices()[-1]) == job
            assert {id_: node.machine.element(id_) for id_ in ids.values()} == {i: (job, at) for at, i in ids.items()}
            assert seen.isdisjoint({job, *ids.values()})
            seen |= {job, *ids.values()}
            assert max(seen) < 2**32
        assert [node.machine.element(each) for each in (before, *jobs, after)] == [None] * 5
        assert node.machine.element(make_job_id(split_job_id(after)[0] + 1, number)) is None
        node.boot()
    assert submit(node) > after


def test_an_id_of_an_element_finds_its_job_in_lists() -> None:
    node = Node(number=7)
    job = array_of(node, ArrayRange(0, 4))
    (listed,) = node.machine.jobs(JobFilter(ids=frozenset({element_id(job, 2, 5), element_id(job, 3, 5)})))
    assert listed.id == job
    assert not node.machine.jobs(JobFilter(ids=frozenset({submit(node) + 1000})))


def test_a_release_without_such_ids_counts_on_above_them() -> None:
    """It knows the newest job's id, and the sequence that is written down beside the jobs."""
    node = Node(number=7)
    job = array_of(node, ArrayRange(0, 99))
    assert int(node.disk[META]["sequence"]) == split_job_id(job)[0] + 99


def test_an_array_with_more_elements_than_time_has_gone_gets_no_ids_for_them() -> None:
    """A later timeline begins at a number made of the time, and must not give them out again."""
    node, now_s = Node(number=1234), ZERO_UNIX_S + 10**7
    node.give(BeginTimeline("a", first_sequence(now_s, 1234)))
    few, many = (node.machine.spec(array_of(node, ArrayRange(0, last), now_s + 10)).array for last in (99, 9_999))
    assert few is not None
    assert many is not None
    assert (few.elements_have_ids, many.elements_have_ids) == (True, False)
    unset = node.machine.spec(array_of(node, ArrayRange(0, 1), 0.0)).array
    assert unset is not None
    assert not unset.elements_have_ids
