"""Workloads in which jobs compete for capacity."""

from msgspec.structs import replace

from tests.simulation.purposeful.script import GIB, LEADER, Script, from_now
from tests.simulation.workload.faults import TIME_JUMP
from tests.simulation.workload.generate import DAY_S
from tests.simulation.workload.plan import OPERATOR


def ranking(script: Script) -> None:
    """Queue jobs of one shape whose ranks differ in every term, and change some ranks while the jobs wait."""
    script.ha = script.variant(False, False, True)
    script.set("ranking/default", share_s=0, priority_s=script.variant(3, 3600, 3))
    script.add_partitions()
    script.set("partition/urgent", tier=2)
    script.set("partition/promoted")
    script.set("partition/favoured", priority=3)
    script.set("qos/gold", priority=4)
    script.allow_qos("gold")
    blockers = [script.submit("serve", machine.cpus, on=node) for node, machine in script.machines.items()]
    kinds = [
        {"user": OPERATOR, "priority": 5}, {"priority": -2}, {"priority": 9}, {"nice": 3}, {"nice": -9},
        {"partition": "urgent", "nice": 20}, {"partition": "promoted"}, {"partition": "favoured"}, {"qos": "gold"},
        {"partition": "east"}, {}, {}, {},
    ]  # fmt: skip
    plain = []
    for options in script.shuffled(kinds) + script.shuffled(kinds):
        script.sleep(0.7)
        command = f"sleep {script.rng.uniform(2, 4):.1f}"
        job = script.submit(command, 4, time_limit_s=60, **{"user": script.choose("ana", "bob")} | options)
        if not options:
            plain.append(job)
    waiting = script.submit("sleep 1", 2, time_limit_s=60)
    script.update(plain[-1], priority=12)
    script.update(plain[0], priority=-6)
    script.update(plain[-2], queueing={"partition": "urgent"})
    script.send("POST /v1/jobs/{id}/hold", plain[1])
    script.set("partition/promoted", tier=1)
    script.sleep(4)
    script.explain(waiting)
    script.send("POST /v1/jobs/{id}/release", plain[1])
    if node := script.variant("", LEADER, "n2"):
        script.fault("agent crash", node, 7)
        script.sleep(25)
    script.sleep(3)
    script.cancel(*blockers)
    script.wait_until_idle()


def _gaps_on_one_node(script: Script) -> None:
    """Offer jobs that finish before a planned start, fit beside it, or would delay it."""
    node = script.large
    script.submit("sleep 24", 3, on=node, time_limit_s=30)
    script.submit("sleep 2", 64)
    script.submit("sleep 2", 8, hold=True)
    for cores in (7, 8):
        script.sleep(0.5)
        script.submit("sleep 3", cores, on=node, time_limit_s=20)
    script.sleep(3)
    service = script.submit("serve", 2, on=node, kind="service")
    for cores, limit_s in ((2, 31), (2, None), (1, 100), (1, 100), (2, 12)):
        script.sleep(0.3)
        script.submit("sleep 5", cores, on=node, time_limit_s=limit_s, user="bob")
    script.sleep(15)
    script.cancel(service)
    script.wait_until_idle()


def _gaps_before_several_jobs(script: Script) -> None:
    """Offer long jobs that would delay the head of another node, or the second job of one node."""
    script.submit("sleep 12", 6, on=script.large, time_limit_s=15)
    script.submit("sleep 12", 3, on=script.medium, time_limit_s=15)
    for cores, node in ((5, script.large), (3, script.large), (4, script.medium)):
        script.sleep(0.5)
        script.submit("sleep 1", cores, on=node, time_limit_s=200)
    script.sleep(3)
    for node in script.nodes:
        script.submit("sleep 1", 1, on=node, time_limit_s=100, home=LEADER)
    script.wait_until_idle()


def _gaps_beside_a_service(script: Script) -> None:
    """Let a job wait for a very long task, because a service occupies its other node."""
    service = script.submit("serve", 5, on=script.large, kind="service")
    script.submit("sleep 6", 3, on=script.medium, time_limit_s=7200)
    script.sleep(1)
    script.submit("sleep 1", 4, time_limit_s=60)
    script.sleep(3)
    script.submit("sleep 1", 1, on=script.medium, time_limit_s=9000)
    script.sleep(5)
    script.cancel(service)
    script.sleep(3)


def _gaps_with_exclusive_jobs(script: Script) -> None:
    """Let a gang wait for an exclusive job. Such a job holds its whole node, however little it requests."""
    script.submit("sleep 6", 1, on=script.medium, exclusive=True, time_limit_s=10)
    script.sleep(1)
    script.submit("sleep 1", 2, gang={"nodes": 3}, time_limit_s=10)
    script.sleep(3)
    script.submit("sleep 1", 1, on=script.small, time_limit_s=60)
    script.submit("sleep 1", 1, on=script.large, exclusive=True, time_limit_s=60)
    script.sleep(8)


def _gaps_before_an_exclusive_job(script: Script) -> None:
    """Offer a long and a short job the cores that a waiting exclusive job has not requested."""
    script.submit("sleep 10", 1, on=script.large, time_limit_s=15)
    script.sleep(1)
    script.submit("sleep 1", 1, on=script.large, exclusive=True, time_limit_s=10)
    script.sleep(3)
    for limit_s in (60, 3):
        script.submit("sleep 1", 1, on=script.large, time_limit_s=limit_s)
    script.wait_until_idle()


def _gaps_before_a_gang(script: Script) -> None:
    """Let a gang wait for a task with a long or no time limit, while the other nodes have gaps."""
    script.submit("sleep 14", 4, on=script.medium, time_limit_s=script.choose(40, None))
    service = script.submit("serve", 1, on=script.small, kind="service")
    script.sleep(0.5)
    script.submit("sleep 2", 2, gang={"nodes": 2}, time_limit_s=10)
    script.sleep(3)
    for limit_s in (5000, 25):
        script.submit("sleep 3", 7, time_limit_s=limit_s)
        script.sleep(0.3)
    script.sleep(15)
    script.cancel(service)
    script.wait_until_idle()


def backfill(script: Script) -> None:
    """Saturate the cluster with jobs of many shapes and time limits, under each queue policy."""
    script.config["scheduler.queue_policy"] = script.variant("easy", "conservative", "fcfs")
    script.copy_image()
    script.add_partitions()
    _gaps_on_one_node(script)
    _gaps_before_several_jobs(script)
    _gaps_beside_a_service(script)
    _gaps_with_exclusive_jobs(script)
    _gaps_before_a_gang(script)
    shapes = [
        (1, {}), (1, {"partition": "east"}), (2, {"partition": "fast"}), (3, {}), (4, {}), (7, {}),
        (2, {"gang": {"nodes": script.choose(2, 3)}}), (1, {"array": "0-2"}), (1, {"extra": {"gpu": 1}}),
        (1, {"extra": {"gpu": 2}}), (1, {"memory_bytes": 7 * GIB}), (1, {"exclusive": True}),
    ]  # fmt: skip
    for cores, options in script.shuffled(shapes + script.rng.sample(shapes, 6)):
        run_s = script.rng.uniform(3, 10)
        limit_s = round(run_s) + script.choose(1, 1, 8, 40)
        script.submit(f"sleep {run_s:.1f}", cores, time_limit_s=limit_s, user=script.choose("ana", "bob"), **options)
        script.sleep(script.choose(0.2, 0.2, 2))
    script.wait_until_idle()
    _gaps_before_an_exclusive_job(script)


def contention(script: Script) -> None:
    """Let all home nodes claim the same capacity at once, so that only the executing node can refuse the excess."""
    ratio = script.variant(1.0, 1.5)
    script.config["resources.overcommit_cpu"] = ratio
    script.copy_image()
    shapes = [
        (2 * ratio + 0.05, {}), (0.1, {"memory_bytes": 4 * GIB + (64 << 20)}), (0.1, {"extra": {"gpu": 1}}),
        (0.1, {"exclusive": True}),
    ]  # fmt: skip
    for cores, options in shapes:
        script.fault("slow network", LEADER, 0.2)
        for home in sorted(script.nodes, key=lambda node: node != script.medium):
            script.submit("sleep 1", cores, on=script.medium, home=home, **options)
        script.wait_until_idle()
    script.fault("slow network", LEADER, 0.2)
    for home in script.nodes:
        script.submit("sleep 1", 3 * ratio, gang={"nodes": 2}, home=home)
    script.submit("sleep 1", 3 * ratio, on=script.medium)
    script.wait_until_idle()
    script.fault("connection resets", LEADER, 8)
    for home in script.nodes:
        script.submit("sleep 1", 3 * ratio, array="0-3", home=home)
    script.sleep(10)
    script.wait_until_idle()
    jobs = [script.submit("sleep 25", ratio, on=script.medium) for _ in range(2)]
    script.sleep(1)
    script.update(jobs[0], cpu_milli=int(3000 * ratio))
    script.update(jobs[1], cpu_milli=int(2000 * ratio), forbidden="a resize must fit the node")
    script.submit("sleep 1", ratio, on=script.medium)
    script.sleep(3)
    script.fault("agent crash", script.medium, 1)
    script.wait_until_idle()


def shares(script: Script) -> None:
    """Give the users of an account tree unequal usage, and then let tiny jobs of all users wait for one licence."""
    billing = script.variant({}, {"cpu": 1, "memory": 0.5, "gpu": 4})
    script.set("ranking/default", share_s=1000, half_life_s=20 * DAY_S, billing=billing)
    script.set("partition/costly", billing={"cpu": 3})
    script.set("qos/double", usage_factor=2)
    script.set("licence/turn", count=1)
    script.set("account/science", shares=script.choose(2, 3), qos=["normal", "double"])
    script.set("account/physics", parent="science", shares=3, users=["ana", "bob"])
    script.set("account/biology", parent="science")
    script.set("account/arts", qos=["normal", "double"])
    script.set("association/physics:bob", shares=4)
    accounts = {"ana": "physics", "bob": "physics", "eve": "biology", "ivo": "arts", "joy": "arts"}
    for user, account in accounts.items():
        script.set(f"user/{user}", account=account, shares=3 if user == "joy" else 1)
    kinds = [
        {"memory_bytes": 7 * GIB},
        {"extra": {"gpu": 1}},
        {"partition": "costly"},
        {"qos": "double"},
        {"array": "0-1"},
    ]
    for user, options in zip(accounts, script.shuffled(kinds), strict=True):
        script.submit(f"sleep {script.choose(8, 14, 20)}", 1, user=user, **options)
        script.submit("sleep 6 3", 1, user=user)
    script.wait_until_idle()
    if script.variant(False, True):
        script.restart_agents()
    else:
        script.fault(TIME_JUMP, LEADER, 30 * DAY_S)
    script.sleep(50)
    script.send("GET /v1/shares")
    for user in script.shuffled(2 * list(accounts)):
        script.submit("sleep 2.5", 0.01, user=user, licences={"turn": 1}, memory_bytes=32 << 20)
        script.sleep(0.2)
    script.wait_until_idle()


def reservations(script: Script) -> None:
    """Submit jobs before, during and after the window of a reservation."""
    script.config["scheduler.estimate_s"] = script.variant(3600.0, 8.0)
    node = script.choose(*script.nodes)
    script.set("account/school")
    script.set("account/class", parent="school", users=["eve"])
    script.submit("sleep 30", on=node, user="bob")
    script.sleep(1)
    window = {"start_unix_s": from_now(20), "end_unix_s": from_now(40)}
    script.set("reservation/course", nodes=[node], users=["ana"], accounts=["school"], **window)
    script.sleep(1)
    script.submit("sleep 1", user="bob", reservation="course", forbidden="a reservation admits only its users")
    script.submit("sleep 1", reservation="course", begin_unix_s=from_now(45))
    service = script.submit("serve", on=node, user="bob", kind="service")
    script.sleep(6)
    script.cancel(service)
    for _ in range(2):
        own = script.submit("sleep 2", reservation="course")
        script.submit("sleep 20", user="eve", account="class", reservation="course", array="0-1")
        for limit_s in (5, 16, None):
            script.submit("sleep 2", on=node, time_limit_s=limit_s, user=script.choose("ana", "bob"))
        script.submit("sleep 2", gang={"nodes": 3}, time_limit_s=60)
        script.submit("sleep 2", 1, array="0-2", time_limit_s=60)
        script.sleep(4)
        script.explain(own)
        script.sleep(13)
    script.sleep(8)
    script.submit("sleep 1", reservation="course", forbidden="the reservation has expired")
    script.set("reservation/repair", nodes=[node], users=["eve"], start_unix_s=from_now(0), end_unix_s=from_now(900))
    script.sleep(1)
    script.submit("sleep 1", on=node)
    script.sleep(3)
    script.send("DELETE /v1/settings/{kind}/{name}", "reservation", "repair")
    script.wait_until_idle()


def _rules_under_pressure(script: Script) -> None:
    """Leave each job only a node that its rule excludes. The first jobs' home nodes have stale views."""
    node = script.medium
    script.fault("slow network", LEADER, 0.2)
    jobs = [script.submit("serve", on=node, home=node, name="db")]
    for home in (script.small, script.large):
        jobs.append(script.submit("sleep 1", on=node, home=home, placement={"apart": ["name:db"]}))
    script.sleep(2)
    jobs.append(script.submit("serve", on=node, array="0-2", placement={"per_node": 2}))
    jobs.append(script.submit("sleep 1", on=script.small, placement={"near": ["name:db"]}))
    script.sleep(2)
    script.restart_agents()
    script.cancel(*reversed(jobs[1:]))
    for rule, pinned in (("prefer_apart", node), ("prefer_near", script.small)):
        script.sleep(3)
        script.submit("sleep 1", on=pinned, placement={rule: ["name:db"]})
    script.sleep(3)
    script.cancel(jobs[0])
    script.submit("sleep 8", 4, on=node)
    script.sleep(3)
    script.submit("sleep 12", array="0-3", placement={"spread": "rack"})
    script.submit("sleep 1", gang={"nodes": 2, "including": [node]})
    script.wait_until_idle()


def placement(script: Script) -> None:
    """Submit jobs with affinity and topology rules, so slowly that every node has a current view."""
    script.config["scheduler.policy"] = script.variant("best-fit", "spread")
    script.machines = {node: replace(machine, gpus=0) for node, machine in script.machines.items()}
    script.copy_image()
    jobs = [script.submit("serve", placement={"near": ["name:absent"]})]
    for node in (script.small, script.large):
        jobs.append(script.submit("serve", 0.5, on=node, name=f"on-{node}"))
        for rule in ("near", "apart", "prefer_near", "prefer_apart"):
            script.sleep(3)
            script.submit("sleep 0.2", placement={rule: [f"name:on-{node}"]})
    for _ in range(6):
        script.sleep(3)
        jobs.append(script.submit("serve", script.choose(1, 1.5), memory_bytes=script.choose(1, 3) * GIB))
    script.sleep(1)
    script.cancel(*jobs)
    for rules in ({"per_node": 1}, {"spread": "rack"}, {"prefer_spread": "rack"}):
        script.sleep(5)
        script.submit("sleep 2", array="0-3", placement=rules)
    for rules in ({}, {"within": "rack"}, {"prefer_within": "rack"}, {"including": [script.medium]}):
        script.sleep(5)
        script.submit("sleep 1", gang={"nodes": 2} | rules)
    script.sleep(3)
    script.submit("sleep 12", 2, on=script.small)
    script.sleep(3)
    script.submit("sleep 1", gang={"nodes": 2, "within": "rack"})
    script.submit("sleep 1", gang={"nodes": 3, "within": "rack", "within_wait_s": 14})
    script.sleep(15)
    script.wait_until_idle()
    _rules_under_pressure(script)
