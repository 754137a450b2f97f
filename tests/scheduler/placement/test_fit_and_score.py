"""Tests for resource arithmetic, the `fits` check and the placement scores."""

from hypothesis import given
from hypothesis import strategies as st

from scheduler.model.job import Constraint, JobSpec, Operator
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.spec.limits import Limits, Rlimit
from scheduler.placement.diagnosis import Diagnosis
from scheduler.placement.fit import first_unmet, fits, shortages
from scheduler.placement.node import Membership, Node
from scheduler.placement.requirements import requirements
from scheduler.placement.residue import FIRST_BUILD, Residue
from scheduler.placement.score import POLICIES, balance, cosine, dot_product, mix_bits, norm

AMOUNTS = st.integers(0, 50)
EXTRAS = st.dictionaries(st.sampled_from(["gpu", "licence"]), AMOUNTS).map(
    lambda amounts: tuple(sorted(amounts.items()))
)
RESOURCES = st.builds(Resources, AMOUNTS, AMOUNTS, EXTRAS)


@given(RESOURCES, RESOURCES)
def test_request_fits_exactly_when_no_dimension_goes_negative(request, free):
    left = free - request
    assert fits(request, free) == all(amount >= 0 for _, amount in left.items() if request.get(_) > 0)


@given(RESOURCES, RESOURCES)
def test_shortage_reports_dimension_and_both_amounts(request, free):
    for short in shortages(request, free):
        assert short.need == request.get(short.dimension) > short.free == free.get(short.dimension)


@given(RESOURCES, RESOURCES, RESOURCES)
def test_resource_arithmetic_applies_to_every_dimension(one, two, three):
    assert (one + two) + three == one + (two + three)
    assert all(((one + two) - two).get(name) == amount for name, amount in one.items())
    assert (one * 3) == one + one + one


def test_missing_extra_resource_is_a_shortage():
    (short,) = shortages(Resources(1, 1, (("gpu", 1),)), Resources(10, 10))
    assert (short.dimension, short.need, short.free) == ("gpu", 1, 0)


def test_zero_request_fits_overcommitted_dimension():
    assert fits(Resources(0, 5), Resources(-3, 5))


SHARES = st.lists(st.tuples(st.floats(0, 1), st.floats(0, 1)), min_size=2, max_size=8)


@given(SHARES)
def test_scores_of_fitting_requests_are_between_0_and_1(pairs):
    requested = tuple(min(pair) for pair in pairs)
    free = tuple(max(pair) for pair in pairs)
    for policy in POLICIES.values():
        if policy.scorer is not None:
            assert -1e-9 <= policy.scorer(requested, free) <= 1 + 1e-9, policy.name


def test_each_scorer_prefers_the_expected_node():
    small = (0.1, 0.1)
    even = (0.3, 0.3)
    lopsided = (0.2, 0.4)
    assert balance(small, even) > balance(small, lopsided)
    assert norm(small, even) > norm(small, lopsided)
    assert dot_product(small, (0.5, 0.5)) > dot_product(small, even)
    assert cosine((0.1, 0.2), lopsided) > cosine((0.1, 0.2), even)


def test_constraints_match_labels():
    labels = {"zone": "a", "ssd": ""}
    met = (Constraint("zone", Operator.IN, ("a", "b")), Constraint("ssd"), Constraint("rack", Operator.NOT_IN, ("r1",)))
    assert first_unmet(met, labels) is None
    excluded = Constraint("zone", Operator.NOT_IN, ("a",))
    assert first_unmet((*met, excluded), labels) == excluded
    assert first_unmet((Constraint("rack"),), labels) == Constraint("rack")


def test_tie_break_hash_distributes_evenly():
    assert len({mix_bits(number) % 1000 for number in range(2000)}) > 700
    assert all(0 <= mix_bits(number) < 1 << 32 for number in range(100))


def test_limit_on_core_files_is_not_compared_with_the_highest_core_number():
    spec = JobSpec("x", ("x",), Resources(), limits=Limits(rlimits=(Rlimit(name="core", soft=1 << 20),)))
    labels = {"limits": "rlimits", "max.core": "1"}
    assert first_unmet(requirements(spec), labels) is None
    assert first_unmet(requirements(spec), labels | {"max.core-file": "0"}) is not None


def test_residue_is_the_capacity_that_the_best_combination_of_requests_leaves():
    model = Residue(128, 128)
    model.learn(48, 48, FIRST_BUILD // 2)
    model.learn(32, 32, FIRST_BUILD // 2)
    assert model.residue_of(80, 80) == 0
    assert model.residue_of(56, 56) == 2 * (56 - 48) / 128


def test_diagnosis_reports_the_largest_free_amount():
    size = Resources(1000, 1000)
    diagnosis = Diagnosis(Resources(900, 1), ())
    for number, free_milli in enumerate((200, 700, 400), 1):
        node = Node(f"n{number}", number, Membership.ALIVE)
        node.set_report(Report(node.name, number, 1, 1, size, size))
        node.free = Resources(free_milli, 1000)
        diagnosis.add_node(node)
    (shortage,) = diagnosis.exhausted()
    assert shortage.most_free == 700
