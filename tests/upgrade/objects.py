"""Every kind of cluster object that a release has, created with that release's command line."""

import shutil
import sys
from collections import Counter
from pathlib import Path

from node.base.errors import ApiProblem
from tests.end_to_end import gateway_client
from tests.end_to_end.command_line import CommandLine, eventually
from tests.upgrade import released
from tests.upgrade.mixed_lab import MixedLab, settled
from tests.upgrade.settings_documents import in_current_form

SMALL = ("--image", "busybox", "--cpu", "20m", "--memory", "16M")
SLEEP = {"image": "busybox", "argv": ["sleep", "100000"], "cpu_milli": 20, "memory_bytes": 16 << 20}
SETTINGS = {
    "partition/day": {"constraints": ["node in (n1, n2, n3)"], "priority": 1},
    "account/physics": {"users": ["ana"], "shares": 2},
    "user/ana": {"account": "physics", "tasks_max": 100},
    "licence/matlab": {"count": 1},
}
MONITORED = (
    "monitored", *SMALL, "--env", "WORD=inherited", "--monitor", "1s", "--failure-action", "pause", "--pull", "never",
    "--", "sleep", "100000",
)  # fmt: skip
"""The arguments that deploy a service with the options of release 0.9."""
HISTORY_JOBS_MAX = 10
LARGE_ENVIRONMENT = {f"VARIABLE_{number}": "x" * 200 for number in range(100)}
SITE = "b:u:shimoo:1"
GATEWAYS = [f"10.78.0.{number}:8650" for number in (1, 2, 3)]
PROJECT = """
x-small: &small {image: busybox, command: sleep 100000, cpus: 0.05, mem_limit: 16m, stop_grace_period: 0s}
# With these two keys, release 0.10 requests the same networks as later releases, so `up` restarts nothing.
x-fofoca: {isolate: true}
networks: {default: {name: shop_default}}
services:
  db:
    <<: *small
    restart: on-failure
    deploy: {update_config: {order: start-first}}
    networks: {default: {aliases: [database]}}
    volumes: ["data:/data", "/anonymous"]
    healthcheck: {test: "true", interval: 1s}
    secrets: [{source: open, mode: 0444}, {source: shared, mode: 0440, gid: "7"}, stored]
  everywhere: {<<: *small, restart: always, deploy: {mode: global}}
volumes: {data: {external: true}}
secrets: {open: {file: ./word}, shared: {file: ./word}, stored: {external: true}}
"""
"""A project with the options that release 0.4 stored in labels, variables and constraints."""
INSPECT_DB = "cd /run/secrets; stat -c '%a %g' open shared; cat stored; grep -c database /etc/hosts"


class Objects:
    """The objects of the user `ana`. `before` is what every node must keep reporting."""

    def __init__(self, lab: MixedLab, code: Path, directory: Path) -> None:
        self._lab = lab
        self._code = code
        self._directory = directory
        self._age = released.COMMITS.index(code.name)
        self.old_cli = CommandLine(lab.fofoca.lab, {**lab.old_fofoca.environment, "FOFOCA_TOKEN": lab.ana})
        self.new_cli = CommandLine(lab.fofoca.lab, {"FOFOCA_TOKEN": lab.ana})
        self._refused_tokens: list[str] = []
        self._held_jobs: dict[int, str] = {}
        """The held jobs, each with the output that its first task must have."""
        self._has_backup = self._age >= 5 and shutil.which("restic") is not None
        self.before: dict[str, object] = {}

    def create(self) -> None:
        lab = self._lab
        for name, fields in (SETTINGS | released.reservation(self._code)).items():
            lab.client("n2").put(f"/v1/settings/{name}", fields)
        steps = (
            self._create_second,
            self._create_third,
            self._create_fourth,
            self._create_fifth,
            self._create_sixth,
            self._create_seventh,
            self._create_eighth,
            self._create_ninth,
        )
        for create in steps[: self._age]:
            create()
        self._visits = self._visit_site()
        self.record()

    def _create_second(self) -> None:
        self._deploy("n1", "web", replicas=2)
        self._revoke_token(self._lab.old_fofoca, "n2")

    def _create_third(self) -> None:
        self.old_cli.ok("submit", *SMALL, "--name", "yearly", "--every", "0 0 1 1 *", "--", "true")
        self.old_cli.ok("run", *SMALL, "--volume", "data:/data", "--", "sh", "-c", "echo stored >/data/file")

    def _create_fourth(self) -> None:
        (self._directory / "word").write_text("word\n")
        (self._directory / "compose.yaml").write_text(PROJECT)
        self.old_cli.ok("secret", "create", "stored", self._directory / "word")
        self.compose(self.old_cli, "up")
        self.old_cli.ok("container", "create", "box", *SMALL, "--", "sleep", "100000")
        self.old_cli.ok("container", "start", "box")
        self._lab.old_fofoca.ok("user", "suspend", "bob")
        self._refused_tokens.append(self._lab.bob)

    def _create_fifth(self) -> None:
        self._lab.client("n2").put("/v1/settings/policy/default", {"isolate_projects": False})
        self._deploy("n3", "with-api", security={"api_access": True})

    def _create_sixth(self) -> None:
        admin = self._lab.client("n2")
        admin.put("/v1/settings/policy/default", {"isolate_projects": False, "batch_lost_grace_s": 120})
        admin.put("/v1/settings/partition/spare", {"preemptible": False, "requeue": False})
        admin.put("/v1/settings/safety/default", {"final_removal": True})
        options = (*SMALL, "--internal", "--no-restart")
        self.old_cli.ok("service", "deploy", "internal", *options, "--", "sleep", "100000")
        if self._has_backup:
            self.old_cli.ok("volume", "backup", "set", "data", "--every", "never")
            self.old_cli.ok("volume", "backup", "create", "data")
        self._archive_jobs("n3")

    def _create_seventh(self) -> None:
        lab = self._lab
        fofoca = lab.old_fofoca
        fofoca.ok("settings", "set", "policy/default", "strict_resize=true", "inherit_sandbox=true")
        admin = lab.client("n2")
        admin.put("/v1/settings/partition/night", {"preempt_notice_s": 5, "propagate": "STACK"})
        admin.put("/v1/settings/qos/high", {"preempt_notice_s": 10})
        admin.put("/v1/settings/preemption/default", {"by_qos": True, "freeze_timed": True, "warn_signal": True})
        queueing = {"hold": True, "partitions": ["day", "night"]}
        for number in range(2):  # The jobs share a stored environment.
            environment = LARGE_ENVIRONMENT | {"NUMBER": str(number)}
            command = ["sh", "-c", "echo $NUMBER $VARIABLE_99"]
            job = lab.submit("n1", argv=command, env=environment, queueing=queueing, time_limit_s=60)
            self._held_jobs[job] = f"{number} {LARGE_ENVIRONMENT['VARIABLE_99']}\n"
        fofoca.ok("cluster", "rebalance", "--pack")

    def _create_eighth(self) -> None:
        self._lab.old_fofoca.ok("settings", "set", "policy/default", "rerun_new_ids=true")

    def _create_ninth(self) -> None:
        self._lab.old_fofoca.ok("settings", "set", "policy/default", "reserve_usage=true")
        self._lab.old_fofoca.ok("settings", "set", "power/default", "idle=1h", "spare=nodes=1", "excluded_nodes=n1")
        fofoca = self.old_cli
        fofoca.ok("service", "deploy", *MONITORED)
        schedule = ("from-service", "--every", "0 0 3 1 *", "--from-service", "monitored")
        fofoca.ok("schedule", "create", *schedule, "--", "sh", "-c", "echo $WORD")
        rows = self._directory / "rows.csv"
        rows.write_text("word\nfirst row\n")
        sweep = fofoca.submit(*SMALL, "--hold", "--each-row", rows, "--retry-memory", "32M", "--", "echo", "{word}")
        self._held_jobs[sweep] = "first row\n"

    def _archive_jobs(self, node: str) -> None:
        lab = self._lab
        config = Path(lab.node(node).config)
        setting = f"[scheduler]\nhistory_jobs_max = {HISTORY_JOBS_MAX}"
        config.write_text(config.read_text().replace("[scheduler]", setting))
        lab.stop_agent(node)
        lab.start_agent(node)
        eventually("all nodes see each other", lab.has_converged)
        jobs = [lab.submit(node, name="finished", argv=["true"]) for _ in range(HISTORY_JOBS_MAX + 2)]
        self.old_cli.ok("wait", *jobs)

        def count_in_ledger() -> int:
            return len(lab.client(node).get("/v1/jobs", name="finished", archived=0).json())

        eventually("jobs are archived", lambda: count_in_ledger() < len(jobs))

    def add(self, node: str, name: str) -> None:
        """Create more objects through an upgraded node, which all nodes must then have, even after a rollback."""
        at = ("--node-api", self._lab.url(node))
        self._lab.client(node).put(f"/v1/settings/licence/{name}", {"count": 3})
        self.new_cli.ok("secret", "create", name, "-", *at, stdin="word")
        self.new_cli.ok("submit", *at, *SMALL, "--name", name, "--every", "0 0 2 1 *", "--", "true")
        self._deploy(node, name, files={"volumes": [{"name": name, "target": "/data"}]})
        self._revoke_token(self._lab.fofoca, node)
        self.record()
        assert all(name in str(self.before[kind]) for kind in ("settings", "secrets", "schedules", "volumes"))

    def _deploy(self, node: str, name: str, **fields: object) -> None:
        client = self._lab.client(node, self._lab.ana)
        client.put(f"/v1/services/{name}", {**SLEEP, **fields})
        eventually(f"{name} is healthy", lambda: client.get(f"/v1/services/{name}").json()["state"] == "healthy")

    def _revoke_token(self, fofoca: CommandLine, node: str) -> None:
        user = f"guest{len(self._refused_tokens)}"
        at = ("--node-api", self._lab.url(node))
        token = fofoca.ok("token", "create", "--user", user).out.strip()
        assert self._accepts(node, token)
        (used,) = (row for row in fofoca.ok("token", "list", "--json", *at).json if row["name"] == user)
        fofoca.ok("token", "revoke", used["id"], *at)
        self._refused_tokens.append(token)

    def compose(self, fofoca: CommandLine, *words: object) -> str:
        return fofoca.ok("compose", "-p", "shop", "-f", self._directory / "compose.yaml", *words, timeout_s=180).out

    def record(self) -> None:
        """Wait until all nodes report the same objects, and expect these from now on."""
        first, *others = self._lab.nodes
        self.before = settled(
            "the nodes agree", lambda: [self.seen_by(node) for node in others], lambda: [self.seen_by(first)] * 2
        )[0]

    def seen_by(self, node: str) -> dict[str, object]:
        """Return the properties of the objects that an upgrade must not change."""
        admin = self._lab.client(node)
        ana = self._lab.client(node, self._lab.ana)

        def rows(client, kind, *fields):
            return sorted([document[field] for field in fields] for document in client.get(f"/v1/{kind}").json())

        settings = [in_current_form(setting) for setting in admin.get("/v1/settings").json()]
        seen = {"settings": settings, "images": rows(admin, "images", "name", "tag", "digest")}
        if self._age >= 1:
            seen["services"] = rows(ana, "services", "name", "version", "replicas", *["address"] * (self._age >= 2))
            seen["instances"] = {name: self._instances(node, name) for name, *_ in seen["services"]}
            seen["accepted tokens"] = [token for token in self._refused_tokens if self._accepts(node, token)]
        if self._age >= 2:
            seen["schedules"] = rows(ana, "schedules", "name", "every")
            seen["volumes"] = rows(ana, "volumes", "name", "node")
        if self._age >= 3:
            seen["secrets"] = rows(ana, "secrets", "name")
        if self._age >= 4:
            seen["projects"] = rows(ana, "projects", "name", "version")
        if self._age >= 5:
            seen["finished jobs"] = rows(ana, "jobs?name=finished", "id", "state")
        return seen

    def _instances(self, node: str, name: str) -> list[object]:
        service = self._lab.client(node, self._lab.ana).get(f"/v1/services/{name}").json()
        if name == "shop-everywhere" and self._age == 3:
            # A controller of release 0.4 gives up a global service's instance as soon as its node's agent stops.
            return [service["state"], len(service["instances"])]
        tasks = [
            (instance["job"], self._lab.job(node, instance["job"])["tasks"][0]) for instance in service["instances"]
        ]
        return [service["state"], *sorted([job, task["state"], task["node"], task["attempt"]] for job, task in tasks)]

    def _accepts(self, node: str, token: str) -> bool:
        try:
            self._lab.client(node, token).get("/v1/jobs")
        except ApiProblem as problem:
            if problem.status not in (401, 403):
                raise
            return False
        return True

    def _visit_site(self) -> Counter[str]:
        """Return the site's responses from all gateways."""
        words = ["lab", "exec", "n1", "--", sys.executable, gateway_client.__file__, "many", 6, SITE, *GATEWAYS]
        return Counter(self._lab.fofoca.ok(*words).json)

    def check(self) -> None:
        """Assert that every node reports the objects unchanged, and that the site responds."""
        assert not self.before.get("accepted tokens")
        for node in self._lab.nodes:
            settled(f"{node} has the objects", lambda node=node: self.seen_by(node), lambda: self.before)
        assert self._visit_site() == self._visits

    def use(self) -> None:
        """Assert that the objects work with the current code, and that deploying them again restarts nothing."""
        fofoca = self.new_cli
        if self._age >= 1:
            self._deploy("n2", "web", replicas=2)
        if self._age >= 2:
            fofoca.ok("wait", int(fofoca.ok("schedule", "run", "yearly").out))
            assert fofoca.ok("run", *SMALL, "--volume", "data:/data:ro", "--", "cat", "/data/file").out == "stored\n"
        if self._age >= 3:
            for cli in (self.old_cli, fofoca) if self._age >= 5 else ():  # `up` would isolate an older project.
                self.compose(cli, "up")
            once = self.compose(fofoca, "exec", "-T", "db", "sh", "-c", INSPECT_DB)
            assert once.splitlines() == ["444 0", "440 7", "word", "1"]
        if self._has_backup:
            fofoca.ok("volume", "restore", "data", "--as", "copy")
            assert fofoca.ok("run", *SMALL, "--volume", "copy:/data:ro", "--", "cat", "/data/file").out == "stored\n"
            fofoca.ok("volume", "rm", "copy", "--force")
        for job, output in self._held_jobs.items():
            fofoca.ok("job", "release", job)
            fofoca.ok("wait", job)
            assert fofoca.ok("logs", job).out == output
        if self._age >= 8:
            fofoca.ok("service", "deploy", *MONITORED)
            job = int(fofoca.ok("schedule", "run", "from-service").out)
            fofoca.ok("wait", job)
            assert fofoca.ok("logs", job).out == "inherited\n"
        self.check()
