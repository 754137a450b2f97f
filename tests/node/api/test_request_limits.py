"""Each limit on requests in docs/reference/limits.md accepts its value and refuses the next one."""

import json
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from cluster import KeyRing
from node.api.schema.job_schema import read_submission
from node.api.schema.setting_fields import setting
from node.api.schema.syntax import parse_array
from node.base.errors import InvalidValue
from node.security.job_secrets import JobSecrets
from scheduler.model.errors import InvalidSpec, Overloaded
from scheduler.model.events import SetSchedule
from scheduler.model.job import ArrayRange, JobKind, JobSpec
from scheduler.model.node_numbers import NumberClaim, NumbersExhausted, choose_number
from scheduler.model.schedule import Schedule
from scheduler.model.service import check_service
from scheduler.model.settings import Partition
from scheduler.model.spec.files import Config, Files, Secret, Volume
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.networking import Networking, Publish
from scheduler.model.spec.placement import Placement
from scheduler.model.spec.queueing import After, Dependency, Queueing
from scheduler.model.spec.script import Script
from scheduler.model.spec.transfers import Input
from scheduler.model.validate import validate
from scheduler.settings.store import ClusterSettings
from tests.scheduler.cluster import SPEC
from tests.scheduler.schedules.schedule_cluster import ScheduleCluster

SECRETS = JobSecrets(KeyRing(bytes(range(32))))


def submit(**fields: Any) -> None:
    validate(SECRETS.encrypt("ana", replace(SPEC, **fields)))


def times(count: int, item: Callable[[int], Any]) -> tuple[Any, ...]:
    return tuple(item(number) for number in range(1, count + 1))


def padded(size: int, build: Callable[[str], JobSpec]) -> JobSpec:
    """Return the spec that `build` makes from a padding, with exactly this encoded size."""
    sample = size - 1000
    overhead = len(msgspec.msgpack.encode(build("x" * sample))) - sample
    return build("x" * (size - overhead))


def set_schedule(size: int) -> None:
    cluster = ScheduleCluster(nodes=1)
    spec = padded(size, lambda text: replace(SPEC, argv=(), script=Script(text=f"#!{text}")))
    schedule = Schedule("ana", "tick", 0, "", spec, "1h", "UTC")
    cluster.agent("n1").handle(cluster.world.hosts["n1"].clock(), SetSchedule(schedule, 1e9))


def set_settings(count: int) -> None:
    store = ClusterSettings()
    for number in range(count):
        store.merge([store.new_entry(f"partition/p{number}", Partition(), 1, 1e9)], 1e9)


def gang_of(tasks: int) -> None:
    submit(gang=Gang(-(-tasks // 128), 128))


LIMITS: dict[str, tuple[int, Callable[[int], object]]] = {
    "settings": (10_000, set_settings),
    "partition constraint": (65_536, lambda n: setting("partition", {"constraints": ["node=a".ljust(n)]})),
    "instances": (1000, lambda n: check_service("web", replace(SPEC, kind=JobKind.SERVICE), n, 1)),
    "schedule size": (672 << 10, set_schedule),
    "array tasks": (1_000_000, lambda n: submit(array=ArrayRange(1, n))),
    "gang nodes": (999, lambda n: submit(gang=Gang(n))),
    "gang tasks": (65_536, gang_of),
    "jobs in a submission": (1000, lambda n: read_submission(json.dumps([{"argv": ["x"]}] * n).encode())),
    "script size": (4 << 20, lambda n: submit(argv=(), script=Script(text="#!".ljust(n, "x")))),
    "argument size": ((128 << 10) - 1, lambda n: submit(argv=("x" * n,))),
    "array parts": (100_000, lambda n: parse_array(",".join(times(n, str)))),
    "inputs": (20_000, lambda n: submit(files=Files(inputs=times(n, Input)))),
    "volumes": (64, lambda n: submit(files=Files(volumes=times(n, lambda i: Volume("data", f"/v{i}"))))),
    "secrets": (128, lambda n: submit(files=Files(secrets=times(n, lambda i: Secret(f"s{i}", b"x"))))),
    "empty configs": (128, lambda n: submit(files=Files(configs=times(n, lambda i: Config(f"/c{i}"))))),
    "secret size": (500 << 10, lambda n: submit(files=Files(secrets=(Secret("s", b"x" * n),)))),
    "config size": (500 << 10, lambda n: submit(files=Files(configs=(Config("/c", b"x" * n),)))),
    "ports": (256, lambda n: submit(networking=Networking(publish=times(n, lambda i: Publish(port=i))))),
    "networks": (4, lambda n: submit(networking=Networking(networks=times(n, "net{}".format)))),
    "dependencies": (10_000, lambda n: submit(queueing=Queueing(after=times(n, lambda i: Dependency(After.OK, i))))),
    "placement rules": (8, lambda n: submit(placement=Placement(near=times(n, "id:{}".format)))),
}


@pytest.mark.parametrize("name", LIMITS)
def test_a_request_is_accepted_at_the_limit_and_refused_past_it(name: str) -> None:
    limit, request = LIMITS[name]
    request(limit)
    with pytest.raises((InvalidSpec, InvalidValue)):
        request(limit + 1)


def test_the_last_node_number_is_10999() -> None:
    others = {f"n{number}": NumberClaim(0, 1, f"n{number}", number) for number in range(1, 10_999)}
    assert choose_number(NumberClaim(1, 1, "last", 0), others) == 10_999
    with pytest.raises(NumbersExhausted):
        choose_number(NumberClaim(1, 1, "extra", 0), others | {"last": NumberClaim(1, 1, "last", 10_999)})


def test_one_user_has_800_schedules_and_the_cluster_has_1000() -> None:
    cluster = ScheduleCluster(nodes=1)

    def add(owner: str, name: str) -> None:
        schedule = Schedule(owner, name, 0, "", SPEC, "1h", "UTC")
        cluster.agent("n1").handle(cluster.world.hosts["n1"].clock(), SetSchedule(schedule, 1e9))

    for number in range(800):
        add("ana", f"s{number}")
    with pytest.raises(Overloaded):
        add("ana", "extra")
    for number in range(200):
        add(f"user{number}", "s")
    with pytest.raises(Overloaded):
        add("bob", "extra")


async def test_a_body_nests_64_levels(cluster: Any) -> None:
    async with cluster["n1"].client() as client:
        for depth in (64, 65, 100_000):
            answer = await client.post("/v1/jobs", content=b"[" * depth + b"]" * depth)
            assert (answer.status_code, "64 levels" in answer.text) == (400, depth > 64)


async def test_a_body_and_an_image_may_have_exactly_the_configured_size(new_cluster: Any) -> None:
    async with new_cluster(1, body_bytes_max=1000, image_bytes_max=2000)["n1"].client("root", "admin") as client:
        for excess, status in ((0, 201), (1, 413)):
            assert (
                await client.post("/v1/jobs", content=b'{"argv": ["x"]}'.ljust(1000 + excess))
            ).status_code == status
            assert (await client.put("/v1/images/x", content=b"y" * (2000 + excess))).status_code == status
