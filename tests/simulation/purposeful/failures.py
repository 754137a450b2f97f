"""Workloads whose tasks and changes are hit by failures."""

from tests.simulation.edges.tripwire import STEPS, SYNC
from tests.simulation.purposeful.script import GIB, LEADER, Script
from tests.simulation.workload.faults import BROKEN_NODE, FROZEN_AGENT, POWER_CUT


def restarts(script: Script) -> None:
    """Restart every agent while tasks finish, fail, hold leases and approach their time limits."""
    script.ha = script.variant(False, True)
    script.set("partition/short", time_limit_max_s=30, time_limit_default_s=12)
    script.set("partition/main", default=True, time_limit_max_s=100, constraints=["rack"])
    script.set("partition/apps", default_for_services=True)
    service = script.submit("serve", kind="service")
    script.submit("serve")
    script.submit("serve", partition="short")
    script.submit("sleep 1 3", retries=2)
    script.submit("serve", time_limit_s=1, retries=1)
    script.submit("sleep 1", retries=2)
    script.submit("sleep 5 3", retries=5)
    shortened, extended, suspended = (script.submit("serve", partition="short", time_limit_s=28) for _ in range(3))
    for node in script.nodes:
        script.submit("sleep 90", on=node, on_lost="single")
        script.submit("sleep 60", on=node, on_lost="fail")
        script.submit(script.choose("serve", "stubborn"), on=node, time_limit_s=70)
    script.sleep(4)
    script.update(shortened, user="ana", time_limit_s=20)
    script.update(extended, time_limit_s=75)
    script.send("POST /v1/jobs/{id}/suspend", suspended)
    script.sleep(4)
    script.send("POST /v1/jobs/{id}/thaw", suspended)
    outages = script.shuffled([("agent crash", 4), ("agent crash", 4), ("agent stop", 22)])
    for node, (kind, lasts_s) in zip(script.nodes, outages, strict=True):
        for command in ("sleep 4", "sleep 4 7"):
            script.submit(command, on=node)
        script.sleep(2)
        script.fault(kind, node, lasts_s)
        script.sleep(lasts_s + 12)
    script.cancel(service)
    script.wait_until_idle()


def outages(script: Script) -> None:
    """Lose a host for longer than every lease, while it runs tasks of all home nodes with each `--on-lost`."""
    kind, victim, script.ha, restarts_home = script.variant(
        ("partition", LEADER, False, False),
        ("partition", "n3", False, True),
        ("partition", "n2", True, False),
        (POWER_CUT, LEADER, True, False),
        (POWER_CUT, "n2", False, False),
    )
    others = [node for node in script.nodes if node != victim]
    script.copy_image()
    anchor = script.submit("serve", on=victim, name="anchor")
    script.sleep(3)
    near = {"placement": {"prefer_near": ["name:anchor"]}}
    endless = []
    for home in (victim, others[0]):
        endless.append(script.submit("stubborn", home=home, on_lost="single", stop_grace_s=20, **near))
        endless.append(script.submit("serve", home=home, on_lost="single", **near))
        endless.append(script.submit("serve", home=home, **near))
        for command in ("sleep 20", "sleep 112", "sleep 112 3"):
            script.submit(command, home=home, **near)
        script.submit("sleep 40", home=home, on_lost="fail", **near)
        script.submit("sleep 40", home=home, attempts_max=1, **near)
    endless.append(script.submit("serve", home=victim, on_lost="single", placement={"prefer_apart": ["name:anchor"]}))
    script.sleep(1)
    script.cancel(anchor)
    script.sleep(script.rng.uniform(1, 3))
    script.fault(kind, victim, 110)
    script.sleep(6)
    if restarts_home:
        script.fault("agent crash", others[0], 1)
    script.sleep(30)
    for home in others:
        script.submit("sleep 2", extra={"gpu": 1}, array="0-2", home=home)
    script.sleep(130)
    script.cancel(*endless)
    script.wait_until_idle()


def pauses(script: Script) -> None:
    """Cancel a job through another node while its home node is paused for longer than the request's timeout."""
    script.ha = script.variant(False, True)
    home, other, executor = script.shuffled(script.nodes)
    script.copy_image()
    job = script.submit("sleep 40", home=home, on=executor)
    script.sleep(3)
    script.fault(FROZEN_AGENT, home, script.choose(11, 18))
    script.send("DELETE /v1/jobs/{id}", job, node=other)
    script.wait_until_idle()
    script.send("GET /v1/jobs/{id}", job)


def _change_objects(script: Script, node: str, number: int) -> None:
    """Create one object of two kinds, and change and delete earlier ones."""
    route = "/v1/settings/{kind}/{name}"
    changes = [
        (f"PUT {route}", ("licence", f"l{number}"), {"count": 1}),
        (f"PUT {route}", ("licence", f"l{number - 1}"), {"count": 2}),
        ("PUT /v1/secrets/{name}", (f"s{number}",), {"content": "b25l"}),
    ]
    if number % 2:
        changes.append((f"DELETE {route}", ("licence", f"l{number - 2}"), None))
    for method_and_path, arguments, body in script.shuffled(changes):
        script.send(method_and_path, *arguments, body=body, node=node)


def crashes(script: Script) -> None:
    """Interrupt a home node while it accepts, runs and archives jobs, and right after it has acknowledged them."""
    script.ha = script.variant(False, True)
    script.config["scheduler.history_jobs_max"] = 10
    home = script.choose(*script.nodes)
    script.copy_image()
    quick = script.job("sleep 1", attempts_max=20)
    for number, step in enumerate(script.shuffled(list(STEPS))):
        script.send("POST /v1/jobs", user="bob", node=home, body=[quick] * 11)
        script.sleep(0.5)
        after_steps = script.rng.randrange(2 if step == SYNC else 12)
        script.fault(f"{script.choose('agent crash', POWER_CUT)} at a {step}", home, 1, after_steps)
        if step != SYNC:  # The next sync then belongs to the archive.
            _change_objects(script, home, 2 * number)
        script.sleep(20)
    held = script.submit("serve", home=home, hold=True)
    changes = [
        ("DELETE /v1/jobs/{id}", (held,), None),
        ("POST /v1/jobs", (), quick),
        ("PUT /v1/settings/{kind}/{name}", ("licence", "last"), {"count": 1}),
    ]
    for route, arguments, body in changes:
        script.fault("slow disk", home, 0.5)
        script.send(route, *arguments, body=body, node=home)
        script.fault("blackout", home, 1)
        script.sleep(20)
    script.sleep(20)
    script.wait_until_idle()


def storage(script: Script) -> None:
    """Change objects on both sides of a partition and on a full disk. Then lose a home node's disk."""
    script.ha = script.variant(False, True)
    victim, other = script.rng.sample(script.nodes, 2)
    script.copy_image()
    for number in (2, 12):
        _change_objects(script, other, number)
    script.sleep(6)
    script.fault("partition", victim, 35)
    script.sleep(15)
    _change_objects(script, victim, 3)
    _change_objects(script, other, 13)
    script.submit("exit 0", home=victim, name="isolated")
    script.sleep(60)
    if script.ha:
        script.fault("lost commit response", other, 25)
        script.send("PUT /v1/settings/{kind}/{name}", "licence", "unanswered", body={"count": 1}, node=other)
        script.sleep(50)
        script.fault("unknown commits", other, 3)
        for number in (30, 40):
            _change_objects(script, other, number)
        script.sleep(10)
    script.fault("full disk", other, 8)
    _change_objects(script, other, 20)
    script.submit("exit 0", home=other, name="full")
    script.sleep(20)
    for command in ("sleep 1", "sleep 20"):
        script.submit(command, home=victim, on=other, array="0-1")
    script.submit("sleep 1", home=victim, hold=True)
    script.sleep(2)
    script.fault(script.variant("reinstallation", "host replacement", "host replacement", "reinstallation"), victim, 3)
    script.sleep(30)
    for _ in range(4):
        script.submit("sleep 1", home=victim)
    script.wait_until_idle()


def memory(script: Script) -> None:
    """Let tasks grow beyond their requests until their node lacks memory."""
    node = script.choose(script.small, script.medium)
    jobs = []
    for command, request, limit in script.shuffled([("hog", 1, 6), ("hog", 1, 2), ("hog", 2, 2), ("serve", 1, 1)]):
        jobs.append(script.submit(command, on=node, memory_bytes=request * GIB, limit={"memory_bytes": limit * GIB}))
    script.sleep(50)
    script.cancel(*jobs)


def maintenance(script: Script) -> None:
    """Deploy a project twice at once, retry a task, spread a service, and break a node."""
    migration = {"name": "migrate", "definition": script.job("sleep 3"), "awaited": "service_completed_successfully"}
    for release in "12":
        front = {"name": "front", "definition": script.job("serve", env={"V": release}), "depends_on": ["migrate"]}
        script.send("PUT /v1/projects/{name}", "shop", user="ana", body={"services": [migration, front]})
        script.sleep(1)
    script.submit("sleep 1 3", retries=1)
    spread = script.job("serve", replicas=4, env={"RELEASE": "1"}, placement={"spread": "rack"})
    script.send("PUT /v1/services/{name}", "web", user="ana", body=spread)
    script.sleep(20)
    script.fault(BROKEN_NODE, script.small, 10)
    script.submit("sleep 1", array="0-3", on_lost="fail")
    script.sleep(12)
