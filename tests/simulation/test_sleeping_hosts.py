"""Hosts that are switched off on purpose: what they hand over, and how the cluster treats them."""

from unittest.mock import patch

import pytest

from node.ledger.managed_etcd.high_availability import SLEEPY, HighAvailability
from node.version import releases
from node.version.monitor import VersionMonitor
from scheduler.power.standby import ASSUMED_BOOT_S
from tests.simulation.cluster import IMAGE, HostSpec, image_archive
from tests.simulation.commands.shell import with_shell
from tests.simulation.edges.power import CONFIG
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def start(shell, hosts=5):
    shell.start_cluster([HostSpec(config=CONFIG | {"files": {"own_volumes_bytes": 1 << 30}})] * hosts, ha=True)
    shell.ok("settings", "set", "power/default", "stop_timeout=10s", "boot_timeout=90s")


def power(shell):
    return {host["name"]: host for host in shell.api().list_power().json()}


def members(shell):
    return sorted(member["node"] for member in shell.api().get_cluster().json()["members"])


def is_off(shell, *names):
    return not any(shell.cluster.hosts[name].is_powered for name in names)


@pytest.mark.parametrize("shutdown_s", [0, 3])
@with_shell
def test_sleeping_host_is_no_failure_and_its_history_stays_readable(shell, shutdown_s):
    shell.cluster.power.shutdown_s = shutdown_s
    start(shell)
    job = shell.at("n5").submit("--image", IMAGE, "--constraint", "node=n5", "--", "write", "hello")
    shell.ok("wait", job)
    shell.ok("volume", "create", "data", "--node", "n5")
    shell.ok("node", "sleep", "n[4-5]", "--wait")
    shell.advance(900)  # Gossip forgets a host that has left.
    shell.cluster.hosts["n1"].crash()
    shell.start_hosts("n1")
    shell.advance(20)

    assert is_off(shell, "n4", "n5")
    assert shell.nodes()["n5"]["state"] == "asleep"
    assert shell.nodes()["n5"]["allocatable"]["cpu_milli"] == 4000
    status = shell.api().get_cluster().json()
    assert (status["away"], status["hosts_that_may_be_lost"]) == ([], 1)
    assert "n5" not in shell.ok("events", "--kind", "node.lost,node.left").out
    listed = shell.ok("job", "ls", "--all")
    assert (str(job) in listed.out, listed.err) == (True, "")
    for words in (("logs", job), ("volume", "rm", "--lost", "data"), ("job", "rerun", job)):
        assert "is asleep. Wake it with `fofoca node wake n5 --wait`" in shell(*words).err, words
    shell.ok("wait", shell.submit("--image", IMAGE, "--dependency", f"afterok:{job}", "--", "exit", "0"))
    shell.call(shell.cluster.request, "n1", "PUT", "/v1/images/unused", content=image_archive(b"unused"))
    assert shell.ok("image", "rm", "unused").err == ""
    metrics = shell.call(shell.cluster.request, "n2", "GET", "/metrics").text
    assert 'fofoca_members{state="asleep"} 2.0' in metrics
    assert 'fofoca_members{state="failed"} 0.0' in metrics
    assert "0.5 host-hours saved" in shell.ok("node", "power").err

    shell.with_token("ana").ok("node", "wake", "n5", "--wait")
    assert shell.ok("logs", job).out.startswith("hello")


@with_shell
def test_host_hands_over_its_etcd_member_its_images_and_its_jobs(shell):
    start(shell)
    shell.ok("node", "sleep", "n5", "--wait")
    shell.call(shell.cluster.request, "n3", "PUT", "/v1/images/own", content=image_archive(b"own"))
    job = shell.at("n3").submit("--image", IMAGE, "--constraint", "node=n1", "--", "serve")
    shell.wait_for_task(job, "running")

    shell.ok("node", "sleep", "n3", "--wait")

    assert members(shell) == ["n1", "n2", "n4"]
    assert "own" not in [copy["name"].partition(":")[0] for copy in shell.api().list_cluster_single_copies().json()]
    eventually("a failover agent manages the job", lambda: shell.nodes()["n3"]["stand_in"])
    assert shell.nodes()["n3"]["state"] == "asleep"
    shell.finish(job)
    shell.ok("wait", job)
    assert shell.attempts(job) == [1]
    eventually("the failover agent has stopped", lambda: not shell.nodes()["n3"]["stand_in"])
    shell.ok("wait", shell.submit("--image", "own", "--", "exit", "0"))


@with_shell
def test_sleeping_host_replaces_a_failed_etcd_member(shell):
    start(shell)
    shell.ok("node", "sleep", "n4", "n5", "--wait")
    shell.cluster.hosts["n1"].destroy()
    shell.advance(300)
    assert len({"n4", "n5"} & set(members(shell))) == 1
    assert shell.api().get_cluster().json()["hosts_that_may_be_lost"] == 1


@with_shell
def test_reboot_waits_for_tasks_and_keeps_the_quorum(shell):
    start(shell, hosts=4)
    job = shell.submit("--image", IMAGE, "--constraint", "node=n4", "--", "sleep", "200")
    shell.wait_for_task(job, "running")
    shell.output("scontrol reboot ALL")
    shell.advance(5)
    assert shell.at("n4").output("sinfo -h -n n4 -o %t") == "mix@"
    hosts = shell.cluster.hosts
    for _ in range(900):
        assert sum(hosts[name].is_powered for name in ("n1", "n2", "n3", "n4")) >= 2
        shell.advance(1)
    assert [host.boot_count for host in hosts.values()] == [2] * 4
    assert {host["state"] for host in power(shell).values()} == {"awake"}
    assert (shell.attempts(job), shell.cluster.power.killed) == ([1], [])


@with_shell
def test_failed_start_is_reported_with_the_output_of_the_program(shell):
    start(shell, hosts=4)
    shell.output("scontrol update NodeName=n4 State=POWER_DOWN")
    eventually("n4 sleeps", lambda: shell.output("sinfo -h -t powered_down -o '%N %T'") == "n4 idle~")
    assert "State=IDLE+POWERED_DOWN " in shell.output("scontrol show node n4")
    shell.cluster.power.faults["on", "n4"] = "fail"

    failed = shell("node", "wake", "n4", "--wait")

    assert failed.code
    assert "power.on_program failed on n1: the controller does not respond (exit code 1)" in failed.err
    assert shell.output("sinfo -h -n n4 -o %t") == "down~"
    eventually("the event is stored", lambda: "does not respond" in shell.ok("events", "--kind", "power.failed").out)
    assert "Only an operator" in shell.with_token("ana")("node", "wake", "n4").err
    shell.cluster.power.faults.clear()
    shell.ok("node", "wake", "n4", "--wait")
    assert shell.output("sinfo -h -n n4 -o %t") == "idle"


@with_shell
def test_backups_work_and_removing_a_key_wakes_the_hosts(shell):
    start(shell, hosts=7)
    shell.ok("node", "sleep", "n[4-7]", "--wait")
    body = {"public_key": "09" + "00" * 31, "salt": "00" * 16}
    assert shell.call(shell.cluster.request, "n1", "POST", "/v1/cluster/backup", json=body).is_success
    api = shell.api()
    old_key = api.get_keys().json()["nodes"][0]["seals"]
    shell.ok("key", "use", api.post_keys({"add": "new"}).json()["id"])
    shell.advance(60)

    assert "They are being woken" in shell("key", "rm", old_key).err

    shell.wait_for_all_nodes()
    shell.advance(30)
    shell.ok("key", "rm", old_key)
    assert {len(host.keys.keys) for host in shell.cluster.hosts.values()} == {1}


@with_shell
def test_idle_hosts_sleep_unless_the_cluster_needs_them(shell):
    start(shell, hosts=6)
    shell.at("n6").submit("--image", IMAGE, "--hold", "--", "exit", "0")
    shell.ok("settings", "set", "power/default", "enabled=true", "idle=30s")
    shell.advance(120)
    assert [name for name, host in power(shell).items() if host["state"] == "asleep"] == ["n4", "n5"]
    assert power(shell)["n6"]["blocker"] == "it is the home node of unfinished jobs"
    assert power(shell)["n2"]["blocker"] == "etcd needs it"


@with_shell
def test_mistyped_power_settings_cause_warnings(shell):
    shell.start_cluster([HostSpec()])
    warnings = shell.ok("settings", "set", "power/default", "excluded_nodes=n1,n44", "spare=cpus=4").err
    assert "excluded_nodes has no effect for n44" in warnings
    assert "spare has no effect for cpus" in warnings
    assert not shell.ok("settings", "set", "power/default", "excluded_nodes=n1", "spare=cpu=4,nodes=1").err


@with_shell
def test_power_list_explains_exclusions_tasks_and_spare_capacity(shell):
    start(shell, hosts=6)
    shell.submit("--image", IMAGE, "--constraint", "node=n5", "--", "sleep", "600")
    shell.ok("settings", "set", "power/default", "enabled=true", "excluded_nodes=n4", "spare=cpu=24")
    shell.advance(20)
    blockers = [power(shell)[name]["blocker"] for name in ("n4", "n5", "n6")]
    assert blockers == ["it is excluded from sleep", "it has tasks", "the spare capacity needs it"]


@patch("node.agent.power.switch.NEEDED_INTERVAL_S", 600)
@patch("node.operations.rebalancer.CHECK_S", 10)
@with_shell
def test_packing_skips_a_host_that_has_just_become_needed(shell):
    start(shell, hosts=4)
    for name in ("n1", "n2", "n3"):
        shell.ok("node", "cordon", name)
    shell.ok("service", "deploy", "web", "--image", IMAGE, "--", "sleep", "9000")
    shell.advance(10)
    shell.ok("node", "uncordon", "n1")
    shell.ok("settings", "set", "power/default", "enabled=true")
    shell.advance(10)
    job = shell.at("n4").submit("--image", IMAGE, "--hold", "--", "exit", "0")
    shell.advance(10)
    shell.ok("settings", "set", "policy/default", "rebalance_moves_per_hour=30")
    shell.ok("settings", "set", "power/default", "pack=true")
    shell.advance(30)
    assert "(automatic)" not in shell.ok("operation", "ls").out
    shell.ok("cancel", job)
    shell.advance(50)
    assert "(automatic)" in shell.ok("operation", "ls").out


@with_shell
def test_unreachable_host_does_not_show_the_time_since_its_boot(shell):
    start(shell, hosts=4)
    shell.ok("node", "reboot", "n4", "--wait")
    shell.cluster.hosts["n4"].destroy()
    shell.advance(20)
    assert shell.ok("node", "power").out.splitlines()[-1].split()[:3] == ["n4", "unreachable", "-"]


@with_shell
def test_requests_that_cannot_succeed_are_refused(shell):
    shell.start_cluster([HostSpec(), HostSpec(config=CONFIG), HostSpec()])
    assert "fofoca cluster enable-ha" in shell("node", "sleep", "n2").err
    assert "fofoca cluster enable-ha" in shell("settings", "set", "power/default", "enabled=true").err
    shell.ok("cluster", "enable-ha")
    assert "the queue leader, n1, has no power.off_program" in shell.at("n2")("node", "reboot", "n3").err
    shell.cluster.hosts["n1"].stop()
    shell.advance(5)
    assert "3 hosts must stay awake" in shell("node", "sleep", "n2").err
    assert "not found" in shell("node", "wake", "n9").err


@with_shell
def test_job_that_arrives_just_before_its_home_is_switched_off_still_runs(shell):
    start(shell, hosts=4)
    shell.ok("node", "sleep", "n4")
    while not shell.cluster.power.calls:
        shell.advance(0.05)
    job = shell.at("n4").submit("--image", IMAGE, "--", "sleep", "20")
    shell.advance(120)
    assert is_off(shell, "n4")
    assert (shell.job(job)["state"], shell.attempts(job)) == ("succeeded", [1])


@with_shell
def test_services_continue_while_the_homes_of_their_instances_sleep(shell):
    start(shell, hosts=6)
    for index in range(6):
        shell.ok(
            "service",
            "deploy",
            f"web{index}",
            "--image",
            IMAGE,
            "--constraint",
            "node=n1",
            "--cpu",
            "100m",
            "--",
            "serve",
        )
    shell.ok("settings", "set", "power/default", "enabled=true", "idle=30s")
    shell.advance(400)
    assert sum(host["state"] == "asleep" for host in power(shell).values()) >= 2
    assert [run.ended_unix_s for run in shell.cluster.runs()] == [None] * 6
    for index in range(6):
        shell.ok("service", "rm", f"web{index}")
    eventually("the instances have stopped", lambda: all(run.ended_unix_s for run in shell.cluster.runs()))
    eventually("no failover agent is left", lambda: not any(node["stand_in"] for node in shell.nodes().values()))


@with_shell
def test_import_reads_the_power_saving_of_slurm(shell):
    shell.start_cluster([HostSpec()])
    (shell.home / "slurm.conf").write_text(
        "SuspendProgram=/sbin/off\nResumeProgram=/sbin/on\nSuspendTime=900\nResumeTimeout=300\nSuspendExcNodes=n[1-2]\n"
        "NodeName=n1 CPUs=4\nPartitionName=all Nodes=n1\nPartitionName=debug Nodes=n1 SuspendTime=INFINITE\n"
    )
    imported = shell.ok("slurm", "import", "slurm.conf", "--accept-risk", "slurm-differences")
    assert "power/default enabled=true" in imported.out + imported.err
    (setting,) = shell.api().list_settings_of_kind("power").json()
    expected = {"idle_s": 900, "boot_timeout_s": 300, "excluded_nodes": ["n1", "n2"], "excluded_partitions": ["debug"]}
    assert expected.items() <= setting.items()


@with_shell
def test_plans_and_slurm_count_sleeping_hosts(shell):
    start(shell, hosts=4)
    gang = shell.submit("--image", IMAGE, "--nodes", 4, "--cpu", 4, "--", "write", "hello")
    shell.ok("wait", gang)
    shell.ok("settings", "set", "power/default", "enabled=true", "idle=30s")
    eventually("n4 sleeps", lambda: power(shell)["n4"]["state"] == "asleep")
    assert "Wake it with `fofoca node wake n4 --wait`" in shell("logs", gang).err
    snapshot = shell.api().get_node_snapshot("n4").json()
    assert (snapshot["report"]["node"], bool(snapshot["rules"])) == ("n4", True)

    job = shell.login("ana").output("sbatch --parsable -N4 --wrap true")

    eventually("n4 starts", lambda: shell.output("sinfo -h -n n4 -o %t") == "idle#")
    assert shell.output(f"squeue -h -j {job} -o %r") == "Resources"
    shell.finish(int(job))


@with_shell
def test_upgrade_wakes_all_hosts(shell):
    start(shell, hosts=4)
    shell.ok("node", "sleep", "n4", "--wait")
    version_of = releases.version_of

    def with_newer_n2(member):
        version = version_of(member)
        return version._replace(supported=version.supported + (member.name == "n2"))

    with patch.object(releases, "version_of", with_newer_n2):
        shell.wait_for_all_nodes()
        assert shell.cluster.power.calls[-1] == ("on", "n4")


@with_shell
def test_sleep_and_reboot_name_the_services_that_cannot_move(shell):
    start(shell, hosts=5)
    for name, constraint in (("pinned", "node=n4"), ("pair", "node in (n4,n5)"), ("free", "node!=n1")):
        shell.ok(
            "service", "deploy", name, "--image", IMAGE, "--cpu", "100m", "--constraint", constraint, "--", "serve"
        )
    refused = shell.at("n2")("node", "reboot", "n[4-5]")
    assert [name in refused.err for name in ("pinned", "pair", "free")] == [True, False, False], refused.err
    assert (bool(refused.code), power(shell)["n4"]["request"]) == (True, "")

    warning = shell.at("n2")("node", "sleep", "n[4-5]").err

    assert [name in warning for name in ("pinned", "pair", "free")] == [True, True, False], warning
    shell.at("n2").ok("node", "sleep", "n[4-5]", "--accept-risk", "in-use")


@with_shell
def test_sleeping_host_is_known_to_be_off(shell):
    start(shell, hosts=4)
    shell.ok("node", "sleep", "n4", "--wait")
    shell.cluster.hosts["n2"].power_cut()
    shell.advance(5)
    assert "known to be off" not in shell("node", "rm", "n4").err


@with_shell
def test_scontrol_names_the_services_that_cannot_move(shell):
    start(shell, hosts=4)
    shell.ok("service", "deploy", "pinned", "--image", IMAGE, "--constraint", "node=n4", "--", "serve")
    advice = "pinned on n4. To stop them, run `fofoca node reboot n4` with --accept-risk in-use."
    assert advice in shell.run("scontrol reboot n4").err


@with_shell
def test_rolling_reboot_keeps_the_etcd_members(shell):
    start(shell, hosts=5)
    shell.ok("node", "sleep", "n3", "n4", "--wait")
    shell.ok("node", "wake", "n3", "n4", "--wait")
    assert members(shell) == ["n1", "n2", "n5"]
    job = shell.at("n2").submit("--image", IMAGE, "--constraint", "node=n5", "--", "serve")
    shell.wait_for_task(job, "running")
    earlier_events = set(shell.ok("events", "--kind", "etcd").out.splitlines())
    shell.cluster.power.boot_s = 15

    shell.ok("node", "reboot", "n2", "n3", "--wait")

    shell.advance(20)
    assert members(shell) == ["n1", "n2", "n5"]
    # A simulated reboot is a power cut, which can lose that host's latest events.
    events = set(shell.ok("events", "--kind", "etcd").out.splitlines())
    assert [line for line in events - earlier_events if "etcd member" in line] == []


@with_shell
def test_host_that_has_just_woken_replaces_a_crashed_member(shell):
    start(shell, hosts=5)
    shell.ok("node", "sleep", "n4", "n5", "--wait")
    # A woken host publishes its new status only in its next round. This makes that delay long.
    with patch.object(HighAvailability, "_storage_problem", lambda self: SLEEPY if self._me == "n5" else ""):
        shell.ok("node", "wake", "n5", "--wait")
        shell.cluster.hosts["n3"].destroy()
        shell.advance(60)
    shell.advance(100)
    assert members(shell) == ["n1", "n2", "n5"]
    assert ("on", "n4") not in shell.cluster.power.calls
    assert power(shell)["n3"]["state"] == "unreachable"


@with_shell
def test_deployment_restarts_the_idle_time_of_the_host_that_receives_it(shell):
    start(shell, hosts=4)
    shell.ok("settings", "set", "power/default", "enabled=true", "idle=60s")
    shell.advance(57)
    shell.at("n4").ok("service", "deploy", "web", "--image", IMAGE, "--constraint", "node=n1", "--", "serve")
    shell.advance(50)
    assert not shell.cluster.power.calls
    eventually("n4 sleeps", lambda: is_off(shell, "n4"))


@with_shell
def test_messages_give_the_cause_and_the_remedy(shell):
    start(shell, hosts=6)
    shell.ok("volume", "create", "data", "--node", "n5")
    shell.cluster.power.faults["off", "n6"] = "fail"
    assert "the controller does not respond" in shell("node", "sleep", "n[4-6]", "--wait").err
    shell.advance(30)
    assert "the controller does not respond" in power(shell)["n6"]["error"]
    assert "n5 is asleep; run `fofoca node wake n5`" in shell.ok("volume", "ls").out
    job = shell.submit("--image", IMAGE, "--constraint", "node=n4", "--", "exit", "0")
    assert "1 node switched off: n4, use `fofoca node wake`" in shell.ok("job", "explain", job).out
    shell.cluster.power.faults["on", "n4"] = "fail"
    shell("node", "wake", "n4", "--wait")
    assert "1 node failed to start: n4, will be retried" in shell.ok("job", "explain", job).out


@with_shell
def test_expected_start_includes_the_boot_time(shell):
    start(shell, hosts=4)
    shell.ok("settings", "set", "power/default", "enabled=true", "idle=10s")
    eventually("n4 sleeps", lambda: power(shell)["n4"]["state"] == "asleep")
    shell.cluster.power.boot_s = 80
    job = shell.submit("--image", IMAGE, "--nodes", 4, "--", "exit", "0")

    def starts():
        return shell.api().get_queue_starts(ids=job).json()["jobs"]

    eventually("a start is expected", starts)
    assert starts()[0]["start_in_s"] == pytest.approx(ASSUMED_BOOT_S, abs=20)
    assert shell.output(f"squeue --start -h -j {job} -o %S") != "N/A"


@with_shell
def test_nothing_but_a_wake_switches_a_cordoned_host_on(shell):
    start(shell, hosts=4)
    shell.ok("node", "cordon", "n4")
    shell.ok("node", "sleep", "n4", "--wait")
    assert "3 hosts must stay awake" in shell("node", "sleep", "n3").err
    api = shell.api()
    old_key = api.get_keys().json()["nodes"][0]["seals"]
    shell.ok("key", "use", api.post_keys({"add": "new"}).json()["id"])
    shell.advance(30)
    assert "cordoned hosts that are off may need it to rejoin: n4" in shell("key", "rm", old_key).err
    shell.cluster.hosts["n3"].destroy()
    shell.advance(60)
    with patch.object(VersionMonitor, "is_upgrading", lambda _: True):
        shell.advance(10)
    assert ("on", "n4") not in shell.cluster.power.calls
    shell.ok("node", "wake", "n4", "--wait")


@with_shell
def test_etcd_and_the_queue_leader_gather_on_the_cheapest_hosts_that_stay_awake(shell):
    plain = HostSpec(config=CONFIG)
    shell.start_cluster([HostSpec(config=CONFIG | {"resources": {"extra": {"gpu": "4"}}}), *[plain] * 4], ha=True)
    shell.ok("settings", "set", "power/default", "keep_leader=false")
    shell.ok("settings", "set", "power/default", "enabled=true", "idle=60s", "stop_timeout=10s", "excluded_nodes=n5")
    shell.advance(240)
    awake = [name for name, host in shell.cluster.hosts.items() if host.is_powered]
    assert awake == members(shell.at("n5")) == ["n2", "n3", "n5"]
    shell.at("n5").ok("wait", shell.at("n5").submit("--image", IMAGE, "--constraint", "node=n1", "--", "exit", "0"))
    eventually("n1 sleeps again", lambda: is_off(shell, "n1"))


@with_shell
def test_idle_queue_leader_stays_awake_by_default(shell):
    start(shell)
    shell.ok("cluster", "enable-ha", "n2", "n3", "n4")
    shell.ok("settings", "set", "power/default", "enabled=true", "idle=20s")
    shell.advance(120)
    assert [name for name in shell.cluster.hosts if is_off(shell, name)] == ["n5"]
    assert power(shell)["n1"]["blocker"] == "it is the queue leader"


@with_shell
def test_session_keeps_a_host_awake_if_the_setting_allows_it(shell):
    start(shell, hosts=4)
    shell.cluster.power.sessions.add("n4")
    shell.ok("settings", "set", "power/default", "enabled=true", "idle=20s", "keep_sessions=true")
    shell.advance(50)
    assert power(shell)["n4"]["blocker"] == "a user has a session or a process on it"
    shell.ok("settings", "set", "power/default", "keep_sessions=false")
    eventually("n4 sleeps", lambda: power(shell)["n4"]["state"] == "asleep")


@pytest.mark.parametrize("mode", ["nat", "routed"])
@with_shell
def test_saved_route_of_a_woken_host_leads_to_no_other_container(shell, mode):
    def deploy(user, name, port):
        words = ("--image", IMAGE, "--cpu", "100m", "--constraint", "node=n1", "--publish", f"{port}:80")
        shell.with_token(user).ok("service", "deploy", name, *words, "--", "serve")
        shell.advance(5)

    network = {"network": {"mode": mode, "picked_ports": "20000-20001"}}
    shell.start_cluster([HostSpec(config=CONFIG | network)] * 4, ha=True)
    shell.ok("settings", "set", "power/default", "stop_timeout=5s")
    ports = shell.cluster.reachability.ports
    deploy("ana", "shop", 8080)
    assert ("n4", 8080) in ports.working
    shell.ok("node", "sleep", "n4", "--wait")
    shell.with_token("ana").ok("service", "rm", "shop")
    shell.advance(20)
    shell.cluster.hosts["n1"].power_cut()
    shell.start_hosts("n1")
    shell.advance(10)
    deploy("bob", "blog", 8090)

    shell.cluster.hosts["n1"].crash()  # The woken host gets no current announcement.
    shell.cluster.hosts["n4"].start()
    shell.advance(30)

    assert ports.misrouted == []
