"""Workloads with ample capacity, in which only limits, conditions and permissions hold jobs back."""

from typing import Any

from tests.simulation.purposeful.script import GIB, LEADER, Script, from_now
from tests.simulation.workload.plan import ADMIN

MIB = 1 << 20
LIMITS: dict[str, tuple[dict[str, dict[str, Any]], dict[str, Any]]] = {
    "cores": ({"user/cores": {"resources_max": {"cpu": 0.25}}}, {}),
    "memory": ({"user/memory": {"resources_max": {"memory": 512 * MIB}}}, {}),
    "tasks": ({"user/tasks": {"resources_max": {"tasks": 2}}}, {}),
    "anyone": ({}, {"cores": 0.3}),
    "licensed": ({"licence/solver": {"count": 5}}, {"licences": {"solver": 2}}),
    "group": ({"account/group": {"resources_max": {"cpu": 0.2}}}, {"account": "group"}),
    "child": (
        {"account/top": {"resources_max": {"tasks": 2}}, "account/child": {"parent": "top"}},
        {"account": "child"},
    ),
    "member": ({"account/club": {}, "association/club:member": {"running_jobs_max": 1}}, {"account": "club"}),
    "gpus": ({"account/gpus": {"resources_max": {"gpu": 2}}}, {"account": "gpus", "extra": {"gpu": 1}}),
    "heir": ({"account/old": {"user_running_jobs_max": 1}, "account/new": {"parent": "old"}}, {"account": "new"}),
    "quality": ({"qos/total": {"running_jobs_max": 2}}, {"qos": "total"}),
    "person": ({"qos/person": {"user_resources_max": {"cpu": 0.2}}}, {"qos": "person"}),
    "team": ({"qos/team": {"account_running_jobs_max": 1}}, {"qos": "team"}),
    "bound": (
        {"qos/bound": {"resources_max": {"cpu": 0.2}}, "partition/bound": {"qos": "bound"}},
        {"partition": "bound"},
    ),
    "minutes": ({"user/minutes": {"run_minutes_max": {"cpu": 2.5}}}, {"time_limit_s": 600}),
    "budget": (
        {"user/budget": {"minutes_max": {"cpu": 0.45}, "budget_decays": False}},
        {"cores": 1, "time_limit_s": 12},
    ),
}
"""For each user, the settings that limit the user, and the options of the user's jobs."""
SHARED_LIMITS = ("licensed", "group", "child", "heir", "quality", "person", "team", "anyone")
"""A second user submits one job under each of these limits."""


def _held_licence(script: Script) -> None:
    """Let a job wait for all units of a licence, while smaller jobs would keep taking some."""
    script.set("licence/scarce", count=2)
    script.submit("sleep 12", time_limit_s=15, licences={"scarce": 1})
    script.sleep(1)
    script.submit("sleep 1", time_limit_s=5, licences={"scarce": 2})
    for limit_s in (20, None, 3):
        script.sleep(3)
        script.submit("sleep 2", time_limit_s=limit_s, licences={"scarce": 1}, user="bob")
    script.wait_until_idle()


def limits(script: Script) -> None:
    """Submit more single jobs, arrays and gangs than each kind of limit allows."""
    users = list(LIMITS)[script.variant(0, 1) :: 2]
    script.set("user/bounded", job_time_max_s=60, job_resources_max={"cpu": 1})
    for user in users:
        for name, fields in LIMITS[user][0].items():
            script.set(name, **fields)
    script.allow_qos(*(LIMITS[user][1]["qos"] for user in users if "qos" in LIMITS[user][1]))
    script.set("user/*", account="staff", resources_max={"cpu": 0.7})
    script.copy_image()
    last_jobs = []
    for user in script.shuffled(users):
        options = LIMITS[user][1]
        for shape in [{}, *script.shuffled([{"array": "0-1"}, {"gang": {"nodes": 2}}])]:
            script.submit("sleep 6", user=user, **options, **shape)
        last_jobs.append(script.submit("sleep 6", user=f"{user}2" if user in SHARED_LIMITS else user, **options))
    for cores, limit_s in ((2, 30), (0.1, 90), (1, 60)):
        last_jobs.append(script.submit("sleep 1", cores, user="bounded", time_limit_s=limit_s))
    script.sleep(4)
    script.explain(*last_jobs)
    script.wait_until_idle()
    _held_licence(script)
    script.set("licence/changing", count=2)
    licensed = {"licences": {"changing": 1}}
    holders = [script.submit("serve", home=home, **licensed) for home in (LEADER, "n3")]
    script.sleep(1)
    script.submit("sleep 2", array="0-2", home="n2", **licensed)
    script.fault("agent stop", script.variant(LEADER, "n3"), 8)
    script.sleep(26)
    for count in (1, 3):
        script.set("licence/changing", count=count)
        script.sleep(5)
    script.cancel(*holders)
    if script.variant(False, True):
        script.submit("sleep 0.1", array="0-49", **licensed)
    script.wait_until_idle()


def _dependency_graph(script: Script) -> list[str]:
    """Submit jobs with every kind of dependency on jobs with every outcome, and return the dependent jobs."""
    begin = {"begin_unix_s": from_now(4)}
    succeeds = script.submit("sleep 4", **begin)
    fails = script.submit("sleep 7 3", **begin)
    times_out = script.submit("traps TERM 0", time_limit_s=6)
    cancelled = script.submit("traps TERM 0")
    withdrawn = script.submit("sleep 1", hold=True)
    array = script.submit("sleep 3", array="0-2%1", **begin)
    failing_array = script.submit("sleep 2 1", array="0-1%1", **begin)
    jobs = []
    for parent in (succeeds, fails, times_out, cancelled, withdrawn, array):
        for kind in ("after", "afterok", "afternotok", "afterany"):
            unmet = script.choose("keep", "cancel")
            jobs.append(script.submit("sleep 1", after=[{"kind": kind, "job": parent}], unmet=unmet))
    script.submit("sleep 1", array="0-2", after=[{"kind": "aftercorr", "job": array}])
    script.submit("sleep 1", array="0-1", after=[{"kind": "aftercorr", "job": failing_array}])
    script.submit("sleep 1", after=[{"kind": "afterok", "job": array, "task": 1}])
    script.submit("sleep 1", after=[{"kind": "after", "job": succeeds, "delay_s": 6}])
    for second in (fails, array):
        for after_any in (False, True):
            after = [{"kind": "afterok", "job": parent} for parent in (succeeds, second)]
            joined = script.submit("sleep 1", after=after, after_any=after_any)
    script.submit("sleep 1", after=[{"kind": "afterok", "job": joined}])
    script.sleep(2)
    script.cancel(cancelled, withdrawn)
    return jobs


def conditions(script: Script) -> None:
    """Submit jobs that wait for dependencies, holds, begin times, closed partitions and cordoned nodes."""
    script.set("partition/night")
    script.set("partition/closed", open=False)
    script.copy_image()
    held = script.submit("sleep 1", hold=True)
    for node in (script.small, script.large):
        script.set(f"partition/{node}", constraints=[f"node={node}"], time_limit_max_s=script.machines[node].cpus)
    script.submit("sleep 1", partition=script.large, array="0-1", placement={"prefer_spread": "rack"})
    moved = script.submit("sleep 5", partition=script.small, begin_unix_s=from_now(8))
    script.update(moved, user="ana", queueing={"partition": script.large})
    held_later = script.submit("sleep 2", array="0-2%1")
    closed_later = script.submit("sleep 2", array="0-2%1", partition="night")
    waiting = [held, script.submit("sleep 1", partition="closed"), script.submit("sleep 1", begin_unix_s=from_now(18))]
    for user in ("ana", "ana", "bob", "ana"):
        script.sleep(0.25)
        waiting.append(script.submit("sleep 7", name="unique", singleton=True, user=user))
    script.send("POST /v1/jobs/{id}/hold", held_later)
    script.set("partition/night", open=False)
    script.send("POST /v1/nodes/{name}/cordon", script.medium)
    script.sleep(1)
    script.submit("sleep 1", on=script.medium)
    waiting += _dependency_graph(script)[:8]
    script.sleep(1)
    script.explain(*waiting, closed_later)
    if script.variant(False, True):
        for node in script.nodes:
            script.fault("agent crash", node, 2)
    script.sleep(22)
    for job in (held, held_later):
        script.send("POST /v1/jobs/{id}/release", job)
    script.set("partition/night")
    script.set("partition/closed")
    script.send("POST /v1/nodes/{name}/uncordon", script.medium)
    script.wait_until_idle()


def _foreign_requests(script: Script) -> None:
    running = script.submit("serve", time_limit_s=600, home=LEADER)
    held = script.submit("serve", hold=True, home=LEADER)
    script.send("PUT /v1/secrets/{name}", "key", user="ana", body={"content": "b25l"})
    script.send("PUT /v1/services/{name}", "web", user="ana", body=script.job("serve"))
    script.send("PUT /v1/schedules/{name}", "daily", user="ana", body=script.job("exit 0", every="day"))
    script.sleep(2)
    for node in (LEADER, "n2"):
        foreign = {"user": "bob", "node": node, "forbidden": "users change only their own work"}
        for action in ("hold", "requeue", "freeze"):
            script.send(f"POST /v1/jobs/{{id}}/{action}", running, **foreign)
        script.send("POST /v1/jobs/{id}/rerun", running, body={}, **foreign)
        script.send("POST /v1/jobs/{id}/release", held, **foreign)
        script.send("POST /v1/jobs/{id}/exec", running, body={"argv": ["exit", "0"]}, **foreign)
        script.send("POST /v1/jobs/{id}/signal", running, body={"signal": "USR1"}, **foreign)
        script.send("PATCH /v1/jobs/{id}", held, body={"priority": -1}, **foreign)
        for route in ("GET /v1/jobs/{id}/logs", "GET /v1/jobs/{id}", "DELETE /v1/jobs/{id}"):
            script.send(route, running, **foreign)
        for collection, name in (("secrets", "key"), ("services", "web"), ("schedules", "daily")):
            script.send(f"GET /v1/{collection}", user="bob", node=node)
            script.send(f"DELETE /v1/{collection}/{{name}}", name, query={"owner": "ana"}, **foreign)
        script.send("GET /v1/jobs", user="bob", node=node)
        for defect in ("empty", "forged", "expired", "revoked"):
            script.send("GET /v1/jobs", user="ana", node=node, token=defect, forbidden="access needs a valid token")
    reserved = {"user": "ana", "forbidden": "only operators may do this"}
    script.update(held, priority=5, **reserved)
    script.update(running, time_limit_s=900, **reserved)
    script.update(running, user="ana", time_limit_s=300)
    script.update(held, user="ana", priority=-5)
    script.send("POST /v1/jobs/{id}/hold", held)
    script.send("POST /v1/jobs/{id}/release", held, **reserved)
    script.send("POST /v1/jobs/{id}/suspend", running, **reserved)
    script.send("PUT /v1/settings/{kind}/{name}", "user", "ana", body={"shares": 9}, **reserved)
    script.send("DELETE /v1/settings/{kind}/{name}", "partition", "east", **reserved)
    for action in ("cordon", "drain"):
        script.send(f"POST /v1/nodes/{{name}}/{action}", "n2", **reserved)
    script.send("POST /v1/keys", body={"add": "new"}, forbidden="only administrators change keys")
    script.update(running, queueing={"partition": "east"}, forbidden="only a waiting job can move")


def _partition_rules(script: Script) -> None:
    script.set("account/lab", users=["ana"], qos=["normal"])
    script.set("qos/short", job_time_max_s=60, deny_on_limit=True)
    script.allow_qos("short")
    rules = [
        ({"users": ["bob"]}, {"user": "bob"}, {}),
        ({"accounts": ["lab"]}, {"account": "lab"}, {"user": "bob"}),
        ({"denied_accounts": ["lab"]}, {"user": "bob"}, {"account": "lab"}),
        ({"allowed_qos": ["short"]}, {"user": "bob", "qos": "short"}, {}),
        ({"denied_qos": ["short"]}, {}, {"user": "bob", "qos": "short"}),
        ({"time_limit_max_s": 60}, {"time_limit_s": 60}, {"time_limit_s": 61}),
        ({"time_limit_max_s": 60}, {}, {"kind": "service"}),
        ({"job_resources_max": {"nodes": 2}}, {"gang": {"nodes": 2}}, {"gang": {"nodes": 3}}),
        ({"job_resources_min": {"nodes": 2}}, {"gang": {"nodes": 2}}, {}),
        ({"memory_per_node_bytes_max": GIB}, {"memory_bytes": GIB}, {"memory_bytes": 2 * GIB}),
        ({}, {"account": "lab"}, {"user": "bob", "account": "lab"}),
        ({}, {"account": "lab"}, {"account": "lab", "qos": "short"}),
        ({}, {"user": "bob", "qos": "short"}, {"user": "bob", "qos": "short", "time_limit_s": 61}),
    ]
    for number, (fields, permitted, forbidden) in enumerate(rules):
        name = f"p{number}"
        script.set(f"partition/{name}", **fields)
        script.submit("exit 0", partition=name, hold=True, **permitted)
        script.submit("exit 0", partition=name, forbidden=f"{forbidden} is not allowed with {fields}", **forbidden)
    job = script.submit("exit 0", hold=True, time_limit_s=100)
    for name in ("p0", "p5"):
        script.update(job, user="ana", queueing={"partition": name}, forbidden="a move obeys the new partition")
    job = script.submit("exit 0", hold=True, partition="p5")
    script.update(job, user="ana", time_limit_s=61, forbidden="an update obeys the partition")


def access(script: Script) -> None:
    """Send requests that the cluster must refuse, beside similar ones that it must accept."""
    script.add_partitions()
    _foreign_requests(script)
    _partition_rules(script)
    for user, second_home in (("eve", "n2"), ("ivo", "n3")):
        script.set(f"user/{user}", submitted_jobs_max=1)
        script.submit("exit 0", user=user, home="n2", hold=True)
        script.sleep(2)
        script.submit("exit 0", user=user, home=second_home, forbidden="submitted_jobs_max is reached")
    script.send("POST /v1/users/{name}/suspend", "joy", user=ADMIN)
    script.set("policy/default", bursting=False, nesting="operators")
    script.sleep(1)
    script.send("PUT /v1/services/{name}", "greedy", user="ana", body=script.job("serve", limit={"memory_bytes": GIB}))
    script.sleep(3)
    script.restart_agents()
    for user, home in (("eve", "n2"), ("ivo", "n3")):
        script.submit("exit 0", user=user, home=home, forbidden="unfinished jobs count after a restart")
    script.submit("exit 0", user="joy", forbidden="the user is suspended")
    script.set("policy/default", require_association=True, services="operators")
    script.submit("exit 0", user="bob", forbidden="the policy requires an association")
    script.submit("serve", kind="service", forbidden="the policy forbids services")
    script.submit("exit 0", security={"nesting": True}, forbidden="the policy forbids nesting")
