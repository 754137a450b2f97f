"""With real memory overcommit, growing batch tasks kill no service and do not loop through evictions."""

from collections.abc import Iterator

import pytest

from tests.end_to_end.command_line import CommandLine, eventually
from tests.growing_arrays import SERVICES, growing_array

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]

ARRAYS = 10
TASKS_PER_ARRAY = 6


@pytest.fixture(scope="module", autouse=True)
def lab(fofoca: CommandLine) -> Iterator[None]:
    fofoca.ok("lab", "up", "--nodes", 2, "--memory", "400M", "--overcommit", 2)
    yield
    fofoca("lab", "down")


def test_ten_growing_arrays_kill_no_service(fofoca: CommandLine) -> None:
    instances = []
    for name, arguments in SERVICES.items():
        fofoca.ok("service", "deploy", name, "--replicas", 2, *arguments)
        instances += fofoca.ok("service", "show", name, "--json").json["instances"]
    jobs = [fofoca.submit(*growing_array(TASKS_PER_ARRAY, hold_s=2)) for _ in range(ARRAYS)]

    evictions = []
    for job in jobs:
        eventually(f"job {job} succeeds", lambda job=job: fofoca("wait", job, "--timeout", "20s").code == 0, 120)
        evictions += [len(task.get("evictions", ())) for task in fofoca.ok("job", job, "--json").json["tasks"]]
    print(f"{sum(evictions)} evictions of {len(evictions)} tasks, and at most {max(evictions)} of one task")
    assert len(instances) == 4
    for instance in instances:
        (task,) = fofoca.ok("job", instance["job"], "--json").json["tasks"]
        assert (task["state"], task["attempt"]) == ("running", 1)
    assert len(evictions) == ARRAYS * TASKS_PER_ARRAY
    assert 0 < sum(evictions) <= len(evictions)


def test_batch_tasks_yield_to_a_service_without_a_request(fofoca: CommandLine) -> None:
    fofoca("service", "rm", *SERVICES)
    on_n1 = ("--image", "busybox", "--cpu", "100m", "--stop-grace", 0, "--constraint", "node=n1")
    hold = "dd if=/dev/zero bs={}M count=1 iflag=fullblock 2>/dev/null | sleep 600"
    fofoca.ok("service", "deploy", "db", *on_n1, "--limit-memory", "2G", "--", "sh", "-c", hold.format(300))
    job = fofoca.submit(*on_n1, "--memory", "150M", "--", "sh", "-c", hold.format(130))

    eventually("the batch task is evicted", lambda: fofoca.ok("job", job, "--json").json["tasks"][0].get("evictions"))

    (instance,) = fofoca.ok("service", "show", "db", "--json").json["instances"]
    (task,) = fofoca.ok("job", instance["job"], "--json").json["tasks"]
    assert (task["state"], task["attempt"]) == ("running", 1)
