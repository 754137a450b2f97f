"""Plans use all routes and options, and can be stored, shrunk and printed."""

import pkgutil
import random

import msgspec
import pytest

from node.api.schema.job_schema import JobBody
from tests.simulation.shrink import shrink
from tests.simulation.workload.bodies import OPTION_FIELDS, Bodies
from tests.simulation.workload.commands import format_plan, format_request
from tests.simulation.workload.faults import FAULTS
from tests.simulation.workload.features import EXCLUDED_ROUTES
from tests.simulation.workload.generate import generate
from tests.simulation.workload.plan import Fault, Plan, Request
from tests.simulation.workload.requests import ALL_ROUTES, Requests
from tests.simulation.workload.thresholds import THRESHOLDS
from tests.simulation.workload.values import Values, type_info


@pytest.fixture(scope="module")
def plans():
    return [generate(seed) for seed in range(100)]


def test_plans_use_nearly_all_routes_and_faults(plans):
    steps = [step for plan in plans for step in plan.steps]
    assert len({step.route for step in steps if isinstance(step, Request)}) > 0.85 * len(ALL_ROUTES)
    assert len({step.kind for step in steps if isinstance(step, Fault)}) > 0.85 * len(FAULTS)


def test_every_route_gets_a_request():
    values = Values(random.Random(0), ["n1"], ["ana"])
    requests = Requests(values, Bodies(values, OPTION_FIELDS), ["policy"])
    assert EXCLUDED_ROUTES.keys() <= ALL_ROUTES.keys()
    for route in sorted(ALL_ROUTES.keys() - EXCLUDED_ROUTES.keys()):
        assert len(requests.request(route).arguments) == route.count("{")


def test_every_option_gets_a_value():
    values = Values(random.Random(0), ["n1"], ["ana"])
    for field in OPTION_FIELDS:
        value = {}
        values.set_field(value, type_info(JobBody), field)
        for name in field.split("."):
            value = value[name]
        assert value is not None, field


def test_thresholds_are_below_the_real_constants():
    for path, values in THRESHOLDS.items():
        assert max(values) < pkgutil.resolve_name(path), path


def test_plans_can_be_stored_and_printed(plans):
    for plan in plans:
        assert msgspec.json.decode(msgspec.json.encode(plan), type=Plan) == plan
        assert len(format_plan(plan).splitlines()) > len(plan.steps)


def test_request_is_printed_as_command():
    body = {"argv": ["sleep", "1"], "cpu_milli": 500, "gang": {"nodes": 2, "including": ["n3"]}}
    line = format_request(Request("POST /v1/jobs", body=body, user="ana", defines="$id1"))
    assert line == "id1=$(fofoca submit --cpu 500m --nodes 2 --include-node n3 -- sleep 1)  # ana at n1"


def test_fault_is_printed_with_the_nodes_that_it_affects():
    faults = tuple(Fault(kind, ("n1", "n2"), 4.0) for kind in ("blackout", "full disk", "partition"))
    lines = format_plan(Plan(0, {}, faults)).splitlines()
    assert lines[1:] == ["# blackout for 4 s", "# full disk n1 for 4 s", "fofoca lab cut n1 n2  # for 4 s"]


def test_shrinking_keeps_only_the_necessary_steps(plans):
    needed = (Fault("partition", ("n1",), 123.0), Request("GET /v1/queue", user="zoe"))
    steps = plans[0].steps
    plan = msgspec.structs.replace(plans[0], steps=(*steps[:7], needed[0], *steps[7:], needed[1]), ha=True)
    shrunk = shrink(plan, lambda candidate: all(step in candidate.steps for step in needed))
    assert shrunk == Plan(plan.seed, plan.machines, needed)
