"""Canned API responses for the services, sites, schedules, volumes and limits of the fake cluster."""

from typing import Any

import msgspec

from node.api.schema.documents import InstanceDocument, ServiceDocument, SiteDocument
from node.api.storage.volumes import VolumeDocument
from node.api.workloads.schedules import RunDocument, ScheduleDocument
from node.operations.service_status import described
from scheduler.model.system_container import root_volume_name
from scheduler.queries.shares_view import QuotaView, SharesView

GIB = 1 << 30


def workloads(nodes: list[str], now: float) -> dict[str, Any]:
    """Return the responses by the first word of their path. They are built from the API's own document types."""
    documents = {
        "services": [
            _service("web", nodes[0], 3, 3, publish=["443:8443/tcp"]),
            _service("crash-loop", nodes[1], 1, 0),
            _service("postgres", nodes[1], 1, 1, volumes=["orders"]),
            _service("devbox", nodes[0], 1, 1, volumes=[root_volume_name("devbox")]),
            _service("builder", nodes[1], 0, 0, volumes=[root_volume_name("builder")]),
        ],
        "sites": [_site("shop", "awake", nodes[0]), _site("wiki", "asleep", ""), _site("blog", "frozen", nodes[1])],
        "schedules": [_schedule("backup", now, "succeeded", "skipped", "failed"), _schedule("report", now)],
        "volumes": [
            VolumeDocument(name="orders", owner="ana", node=nodes[1], size_bytes=14 * GIB, used_by=["20001.0.1"],
                           job_names={"20001.0.1": "postgres"}),
            VolumeDocument(name="scratch", owner="ana", node=nodes[0], size_bytes=GIB // 3),
            VolumeDocument(name="archive", owner="carla", node=nodes[2], unreachable=True),
            VolumeDocument(name=root_volume_name("devbox"), owner="ana", node=nodes[0], size_bytes=2 * GIB),
            VolumeDocument(name=root_volume_name("builder"), owner="ana", node=nodes[1], size_bytes=GIB),
        ],
        "shares": SharesView(0.0, [], [
            QuotaView("user/ana", "cpu", 120, 128), QuotaView("account/physics", "memory", 300 * GIB, 1024 * GIB),
        ]),
    }  # fmt: skip
    responses = msgspec.json.decode(msgspec.json.encode(documents))
    return responses | {"services": list(map(described, responses["services"]))}


def _service(name: str, node: str, replicas: int, ready: int, **more: Any) -> ServiceDocument:
    instances = [
        InstanceDocument(
            job=20001 + 1000 * index if ready else 13001, index=0, node=node, state="running" if ready else "pending",
            version=2, ready=bool(ready), addresses=[f"10.200.1.{index + 2}"],
            reason="" if ready else "restarted 7 times, last after: exit code 1",
        )
        for index in range(replicas)
    ]  # fmt: skip
    return ServiceDocument(
        name=name, owner="ana", version=2, state="healthy" if ready == replicas else "degraded", replicas=replicas,
        ready=ready, doing="", image="debian:13", command=["./serve", "--title", "Ana's shop"], address="10.201.0.7",
        at_once=1, versions=[1, 2], failed_version=None, failed_reason="", keeper=node, revision=1, leaving=0,
        instances=instances, **{"publish": [], **more},
    )  # fmt: skip


def _site(name: str, phase: str, node: str) -> SiteDocument:
    return SiteDocument(
        key=f"b:u:{name}:1", owner=name, phase=phase, hosts=[f"{name}.example.org"], application="php",
        next_application="", keeper=node, job=20001 if node else None, node=node, address="", port=80, weight=1,
        reason="", retry_s=0.0, idle_for_s=42.0, open=0,
    )  # fmt: skip


def _schedule(name: str, now: float, *states: str) -> ScheduleDocument:
    runs = [
        RunDocument(unix_s=int(now), job=None if state == "skipped" else 17001, state=state, reason="")
        for state in states
    ]
    return ScheduleDocument(
        name=name, owner="ana", every="30 2 * * *", timezone="Europe/Lisbon", overlap="skip", missed="last",
        paused=not runs, next_unix_s=int(now) + 7200, doing="", keeper="", image="debian:13", command=[f"./{name}"],
        runs=runs,
    )  # fmt: skip
