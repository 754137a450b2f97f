"""Tests for recommended resource requests."""

from node.api.jobs.advice import AdviceDocument, merge_and_advise

MIB = 1 << 20


def row(**changes: object) -> AdviceDocument:
    fields: dict[str, object] = {
        "job": 1001, "name": "api", "owner": "ana", "kind": "service", "known_s": 7200.0, "cpu_milli": 2000,
        "memory_bytes": 4096 * MIB, "memory_limit_bytes": 4096 * MIB, "needs_cpu_milli": 290,
        "needs_memory_bytes": 900 * MIB,
    }  # fmt: skip
    return AdviceDocument(**{**fields, **changes})  # type: ignore[arg-type]


def test_recommended_request_is_usage_of_largest_task_plus_20_percent() -> None:
    (advice,) = merge_and_advise([row(needs_cpu_milli=100), row(), row(needs_memory_bytes=100 * MIB, known_s=60.0)])
    assert (advice.tasks, advice.needs_cpu_milli, advice.needs_memory_bytes) == (3, 290, 900 * MIB)
    assert (advice.ask_cpu_milli, advice.ask_memory_bytes) == (350, 1088 * MIB)


def test_resource_advice_needs_an_hour_of_usage_and_has_a_minimum() -> None:
    young, idle = merge_and_advise([row(known_s=3000.0), row(job=2001, needs_cpu_milli=0, needs_memory_bytes=0)])
    assert (young.ask_cpu_milli, young.ask_memory_bytes) == (None, None)
    assert (idle.ask_cpu_milli, idle.ask_memory_bytes) == (50, 16 * MIB)


async def test_advice_is_empty_for_user_without_jobs(cluster) -> None:  # type: ignore[no-untyped-def]
    async with cluster["n1"].client() as client:
        response = await client.get("/v1/advice")
    assert (response.status_code, response.json()) == (200, [])


def test_busiest_instance_decides_each_resource_of_a_service() -> None:
    busy_cpu = row(service="db", needs_cpu_milli=1000, needs_memory_bytes=MIB)
    young_and_large = row(job=2001, service="db", needs_cpu_milli=1, needs_memory_bytes=400 * MIB, known_s=60.0)
    foreign = row(job=3001, service="db", owner="ben", needs_cpu_milli=1, needs_memory_bytes=MIB)
    rows = merge_and_advise([busy_cpu, young_and_large, foreign])
    requests = [(advice.ask_cpu_milli, advice.ask_memory_bytes) for advice in rows]
    assert requests == [(1200, 480 * MIB), (1200, 480 * MIB), (50, 16 * MIB)]
