"""Generate the plan of a seed."""

import random
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from tests.simulation.workload import thresholds, vocabulary
from tests.simulation.workload.bodies import OPTION_FIELDS, Bodies
from tests.simulation.workload.faults import FAULTS, TIME_JUMP
from tests.simulation.workload.features import FEATURES, Feature
from tests.simulation.workload.plan import OPERATOR, USERS, Fault, Machine, Plan, Request, Step
from tests.simulation.workload.requests import CREATORS, SET_SETTING, SETTING_TYPES, USED_ROUTES, Requests
from tests.simulation.workload.values import Values

DAY_S = 86_400.0
OUTAGES_S = (0.5, 4.0, 4.0, 15.0, 15.0, 45.0, 100.0)
"""The longest outage outlasts every lease."""
READS = [route for route in USED_ROUTES if route.startswith("GET")]
PUBLIC_READS = ("GET /metrics", "GET /health/ready", "GET /v1/openapi.json")
"""These paths are not in the route table."""
WRITES = [route for route in USED_ROUTES if not route.startswith("GET")]


def generate(seed: int) -> Plan:
    rng = random.Random(seed)
    count = rng.choices((3, 4, 5, 7), (50, 6, 3, 1))[0]
    machines = {f"n{number}": _machine(rng) for number in range(1, count + 1)}
    values = Values(rng, list(machines), USERS[: rng.choice((1, 1, 2, 2, 3))])
    features = rng.sample(list(FEATURES.values()), rng.choice((1, 2, 3, 3, 5)))
    return Plan(
        seed=seed,
        machines=machines,
        ha=values.chance(0.3),
        config=_some_values(values, thresholds.CONFIG, 0.2),
        thresholds=_some_values(values, thresholds.THRESHOLDS, rng.choice((0, 0.3, 0.8))),
        steps=tuple(_steps(values, features)),
    )


def _machine(rng: random.Random) -> Machine:
    labels = {"rack": rng.choice("ab")}
    if rng.random() < 0.5:
        labels["ssd"] = "yes"
    return Machine(rng.choice((2, 4, 4)), rng.choice((8, 8, 16)) * vocabulary.GIB, rng.choice((0, 0, 2)), labels)


def _some_values(values: Values, table: Mapping[str, Sequence[Any]], share: float) -> dict[str, Any]:
    return {name: values.choose(choices) for name, choices in table.items() if values.chance(share)}


def _option_fields(values: Values, features: Sequence[Feature]) -> list[str]:
    chosen = values.rng.sample(OPTION_FIELDS, values.choose((1, 1, 3)))
    for feature in features:
        if feature.options:
            matching = [field for field in OPTION_FIELDS if re.match(feature.options, field)]
            chosen += values.rng.sample(matching, min(len(matching), values.choose((2, 3, 6))))
    return [field for field in OPTION_FIELDS if field in chosen]


def _route_weights(values: Values, features: Sequence[Feature], routes: Sequence[str], others: float) -> list[float]:
    """Give each feature a weight of 1, divided unevenly among its routes. All routes share the weight `others`."""
    weights = dict.fromkeys(routes, others / len(routes))
    for feature in features:
        shares = {route: values.choose((0.1, 1, 2)) for route in routes if re.search(feature.routes, route)}
        for route in shares.keys() & CREATORS.values():
            shares[route] = max(1.5, len(shares) / 3)
        for route, share in shares.items():
            weights[route] += share / sum(shares.values())
    return list(weights.values())


def _steps(values: Values, features: Sequence[Feature]) -> Iterator[Step]:
    rng = values.rng
    settings = [description for feature in features for description in feature.settings.split()]
    fields = _option_fields(values, features)
    yield from _stored_data(values, fields)
    bodies = Bodies(values, fields)
    requests = Requests(values, bodies, [*settings * 4, rng.choice(list(SETTING_TYPES))])
    for description in settings:
        for name in dict.fromkeys(vocabulary.SETTING_NAMES.get(description.partition(":")[0], ["default"])):
            if values.chance(0.85):
                yield requests.setting(SET_SETTING, description, name)
    yield from _background(values)
    write_weights = _route_weights(values, features, WRITES, 0.15)
    write_weights[WRITES.index(CREATORS["jobs"])] += 0.15
    write_weights[WRITES.index(SET_SETTING)] += 0.2 if settings else 0.02
    read_weights = _route_weights(values, features, READS, 2)
    fault_kinds = rng.sample(list(FAULTS), rng.choice((0, 0, 1, 2, 3, 5)))
    lasts_weeks = values.chance(0.08)
    waiting_share = rng.choice((0.1, 0.2, 0.6))
    for _ in range(rng.randint(20, 45)):
        route = requests.prerequisite(rng.choices(WRITES, write_weights)[0])
        yield replace(requests.request(route), pause_s=_pause_s(rng), waits=values.chance(waiting_share))
        if fault_kinds and values.chance(0.1):
            nodes = tuple(rng.sample(values.nodes, len(values.nodes) // 2))
            yield Fault(rng.choice(fault_kinds), nodes, rng.choice(OUTAGES_S), _pause_s(rng), rng.randrange(8))
        if values.chance(0.03):
            yield Request(rng.choices(PUBLIC_READS, (10, 4, 1))[0], node=values.choose(values.nodes))
        if lasts_weeks and values.chance(0.2):
            yield Fault(TIME_JUMP, (), rng.choice((1, 3, 8)) * DAY_S)
        route = rng.choices(READS, read_weights)[0]
        if requests.prerequisite(route) == route:
            yield requests.request(route)


def _stored_data(values: Values, fields: Sequence[str]) -> Iterator[Request]:
    """Yield the requests that store the data to which options refer."""
    for user in values.users:
        if "files.secrets" in fields:
            yield Request("PUT /v1/secrets/{name}", vocabulary.NAMES["secrets"], body={"content": "b25l"}, user=user)
        if "files.uploads" in fields or "files.contents" in fields:
            yield Request("PUT /v1/files/{digest}", vocabulary.NAMES["files"], user=user)


def _background(values: Values) -> Iterator[Request]:
    """Yield the requests that make a cluster look used, with a job that waits for a whole node or a closed node."""
    if values.chance(0.4):
        body = {"image": "busybox", "argv": ["serve"], "cpu_milli": 100}
        for node in values.nodes:
            monitor = body | {"name": "monitor", "kind": "service", "constraints": [f"node={node}"]}
            yield Request(CREATORS["jobs"], body=monitor, user=USERS[-1])
        backlog = body | {"name": "backlog", "cpu_milli": 4000, "time_limit_s": 3600}
        yield Request(CREATORS["jobs"], body=backlog, user=USERS[-1], waits=True)
    if values.chance(0.2):
        yield Request("POST /v1/nodes/{name}/cordon", (values.choose(values.nodes),), user=OPERATOR)


def _pause_s(rng: random.Random) -> float:
    return rng.choice((0.0, 0.0, 0.0, 0.0, 0.0, 0.02, 0.1, 0.3, 1.0, 4.0))
