"""Sites reserve their peaks, and move when their node is short of memory or an operator rebalances."""

from tests.simulation.cluster import HostSpec, Run
from tests.simulation.commands.shell import Shell, with_shell

MIB = 1 << 20
HOST = HostSpec(memory_bytes=512 * MIB)


def key(user: str) -> str:
    return f"b:u:{user}:1"


def wake(shell: Shell, user: str, **fields: object) -> dict:
    body = {"backend": key(user), "user": user, "application": "demo;port=8080", "memory_mib": 256, **fields}
    site = shell.api().post_sites(body, wait_s="30").json()
    assert site["phase"] == "awake"
    return site


def show(shell: Shell, user: str) -> dict:
    return shell.api().get_site(key(user)).json()


def container(shell: Shell, user: str) -> Run:
    (run,) = shell.running(show(shell, user)["job"])
    return run


def crowd(shell: Shell, users: list[str], **fields: object) -> None:
    """Wake sites on n1, and then open the other nodes."""
    others = sorted(shell.cluster.hosts.keys() - {"n1"})
    shell.ok("node", "cordon", *others)
    shell.advance(2)
    for user in users:
        wake(shell, user, **fields)
    shell.ok("node", "uncordon", *others)
    shell.advance(2)


def grow(shell: Shell, runs: list[Run], size_mib: int) -> None:
    for step_mib in range(5, size_mib + 1, 5):
        for run in runs:
            run.used_bytes = step_mib * MIB
        shell.advance(1)


@with_shell
def test_always_on_site_requests_its_peak_after_a_restart(shell: Shell) -> None:
    shell.start_cluster([HOST])
    wake(shell, "ana", always_on=True)
    run = container(shell, "ana")
    grow(shell, [run], 100)
    shell.advance(15)
    run.used_bytes = 5 * MIB
    shell.advance(40)
    shell.ok("site", "restart", key("ana"))
    assert container(shell, "ana").allocation.spec.request.memory_bytes >> 20 in (109, 110)


@with_shell
def test_growing_site_moves_before_its_node_runs_out_of_memory(shell: Shell) -> None:
    shell.start_cluster([HOST] * 3, ha=True)
    users = ["ana", "bob", "eve"]
    crowd(shell, users)
    runs = [container(shell, user) for user in users]
    grow(shell, runs, 140)
    shell.advance(10)
    (moved,) = [user for user in users if show(shell, user)["node"] != "n1"]
    (stopped,) = [run for run in runs if run.ended_unix_s is not None]
    assert container(shell, moved).started_unix_s < stopped.stopped_unix_s
    text = shell.ok("site", "show", key(moved)).out
    assert ": n1 was short of memory" in text
    assert {"kills: 0", "moves: 1"} <= {" ".join(line.split()) for line in text.splitlines()}


@with_shell
def test_site_is_killed_if_no_node_has_room_and_restarts_with_its_peak(shell: Shell) -> None:
    shell.start_cluster([HOST])
    users = ["ana", "bob", "eve"]
    for user in users:
        wake(shell, user)
    runs = [container(shell, user) for user in users]
    grow(shell, runs, 170)
    shell.advance(10)
    (killed,) = [user for user in users if show(shell, user)["statistics"]["kills"]]
    assert "killed on n1: " in shell.ok("site", "show", key(killed)).out
    assert container(shell, killed).allocation.spec.request.memory_bytes > 170 * MIB


@with_shell
def test_frozen_sites_thaw_on_a_node_that_uses_little_memory(shell: Shell, monkeypatch) -> None:
    monkeypatch.setattr(Run, "used_bytes", property(lambda run: MIB, lambda run, value: None), raising=False)
    shell.start_cluster([HOST] * 2)
    shell.ok("node", "cordon", "n2")
    users = [f"user{number}" for number in range(16)]
    jobs = []
    for batch in (users[:8], users[8:]):
        for user in batch:
            # Each application is unknown, so the first requests are guesses that fill the node twice.
            jobs.append(wake(shell, user, idle_minutes=0.5, application=f"demo;port={8000 + len(jobs)}")["job"])
        shell.advance(40)
    shell.ok("node", "uncordon", "n2")
    shell.advance(2)
    assert shell.ok("site", "ls").out.count(" n1 ") == 16
    assert shell.api().get_node("n1").json()["committed"]["memory_bytes"] == 0
    assert [shell.api().wake_site(key(user), wait_s="30").json()["job"] for user in users] == jobs


@with_shell
def test_frozen_site_wakes_elsewhere_if_its_peak_does_not_fit(shell: Shell) -> None:
    shell.start_cluster([HOST] * 2)
    for user in ("ana", "bob"):
        crowd(shell, [user], idle_minutes=1)
        run = container(shell, user)
        grow(shell, [run], 200)
        run.used_bytes = 5 * MIB
        shell.advance(40)
    frozen_job = show(shell, "ana")["job"]
    assert wake(shell, "ana", idle_minutes=1)["job"] == frozen_job
    assert wake(shell, "bob", idle_minutes=1)["node"] == "n2"
    assert "restarted instead of thawed" in shell.ok("site", "show", key("bob")).out


@with_shell
def test_new_sites_avoid_nodes_with_frozen_sites(shell: Shell) -> None:
    shell.start_cluster([HOST] * 2)
    nodes = []
    for user in ("ana", "bob", "eve", "joe"):
        nodes.append(wake(shell, user, idle_minutes=0.1)["node"])
        shell.advance(20)
    assert sorted(nodes) == ["n1", "n1", "n2", "n2"]


@with_shell
def test_pack_moves_awake_sites_without_downtime(shell: Shell) -> None:
    shell.start_cluster([HOST] * 3, ha=True)
    users = ["ana", "bob", "eve"]
    assert len({wake(shell, user)["node"] for user in users}) == 3
    assert shell.ok("cluster", "rebalance", "--pack").out.count("Moved site b:u:") == 2
    assert len({run.host for run in shell.cluster.runs() if run.ended_unix_s is None}) == 1
    assert sorted(show(shell, user)["statistics"]["moves"] for user in users) == [0, 1, 1]


@with_shell
def test_site_on_a_failed_host_restarts_with_its_peak_and_records_it(shell: Shell) -> None:
    shell.start_cluster([HOST] * 3, ha=True)
    crowd(shell, ["ana"], always_on=True)
    grow(shell, [container(shell, "ana")], 100)
    shell.advance(10)
    old_node = show(shell, "ana")["node"]
    shell.cluster.hosts[old_node].power_cut()
    shell = shell.at("n2")
    shell.advance(90)
    site = show(shell, "ana")
    assert site["statistics"]["request_bytes"] >= 100 * MIB
    (incident,) = site["statistics"]["incidents"]
    assert incident["text"].startswith(f"restarted on {site['node']}: ")
    assert old_node in incident["text"]


@with_shell
def test_site_restarts_with_its_peak_after_an_exit_and_hides_the_old_usage(shell: Shell) -> None:
    shell.start_cluster([HOST])
    wake(shell, "ana", always_on=True)
    grow(shell, [container(shell, "ana")], 100)
    shell.advance(10)
    job = show(shell, "ana")["job"]
    shell.finish(job, 1)
    shell.advance(0.5)
    assert show(shell, "ana")["statistics"]["memory_bytes"] < 50 * MIB
    shell.advance(10)
    assert container(shell, "ana").allocation.spec.request.memory_bytes >= 100 * MIB
    assert show(shell, "ana")["job"] == job  # A gateway would send the request that crashed it to a new job.
    assert "controller:  n1" in shell.ok("site", "show", key("ana")).out


@with_shell
def test_running_site_reserves_what_it_has_used_for_a_while(shell: Shell) -> None:
    shell.start_cluster([HOST])
    job = wake(shell, "ana", always_on=True)["job"]
    grow(shell, [container(shell, "ana")], 200)
    shell.advance(150)
    site = show(shell, "ana")
    assert (site["job"], site["statistics"]["request_bytes"] >> 20) == (job, 228)
    assert shell.attempts(job) == [1]


@with_shell
def test_small_sites_make_room_for_one_that_fits_nowhere_else(shell: Shell) -> None:
    shell.start_cluster([HOST] * 2)
    blocker = int(shell.output("fofoca submit --image busybox --constraint node=n2 --memory 250M -- serve"))
    shell.advance(2)
    shell.running(blocker)[0].used_bytes = 250 * MIB
    small_users = ["bob", "eve", "joe", "kim"]
    crowd(shell, ["ana"], memory_mib=320, always_on=True)
    crowd(shell, small_users, memory_mib=48, always_on=True)
    grow(shell, [container(shell, user) for user in small_users], 45)
    grow(shell, [container(shell, "ana")], 290)
    shell.advance(20)
    assert "n2" in [show(shell, user)["node"] for user in small_users]
    assert show(shell, "ana")["statistics"]["kills"] == 0


@with_shell
def test_restarting_site_takes_the_free_memory_if_its_usage_fits_nowhere(shell: Shell) -> None:
    shell.start_cluster([HOST])
    wake(shell, "ana", always_on=True)
    shell.output("fofoca submit --image busybox --memory 320M -- serve")
    grow(shell, [container(shell, "ana")], 185)
    shell.advance(40)
    shell.finish(show(shell, "ana")["job"], 1)
    shell.advance(20)
    assert show(shell, "ana")["phase"] == "awake"
