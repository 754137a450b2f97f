"""Play a scenario, and judge each step by its own expectations and by the checks that apply to all steps."""

import re
import time
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any

from sim.checks.durability import difference_errors, durable_state
from tests.end_to_end.command_line import CommandResult
from tests.simulation.checks.ledgers import ledger_errors
from tests.simulation.cluster import Cluster
from tests.simulation.commands.accounts import AccountDatabase
from tests.simulation.commands.client_process import client_substitutes, import_commands, replaced
from tests.simulation.commands.guest_loop import GuestLoop
from tests.simulation.commands.shell import Shell
from tests.simulation.scenarios.actions import Actions
from tests.simulation.scenarios.containers import are_expected
from tests.simulation.scenarios.table import Scenario, Step, parse_step
from tests.simulation.scenarios.views import read_views, stable_values, view_errors
from tests.simulation.workload.history import History

EFFECTS = "steps_have_exactly_their_effects"
RESPONSES = "commands_respond_as_documented"
LEDGERS = "ledgers_match_memory"
RESTARTS = "restarts_change_no_view"
VIEWS = "views_match_the_hosts"
SCENARIO_CHECKS = (EFFECTS, RESPONSES, RESTARTS, VIEWS)
POLL_S = 0.5
QUIET_S = 1.0
"""The time for which a step waits for unwanted effects. The next step reports later ones."""
VIEW_PAUSES_S = (1.0, 2.0, 4.0, 8.0)
INSTANT_COMMANDS = ("mark", "append", "inspect", "charged", "shorten")
VIOLATIONS_MAX = 4


class Player:
    def __init__(self, shell: Shell, scenario: Scenario) -> None:
        self.cluster = shell.cluster
        self._shell = shell
        self._scenario = scenario
        self._actions = Actions(shell, scenario)
        self._containers = self._actions.containers
        self._judged_states: dict[str, object] = {}
        self._position = ""
        self.history = History(time.time())
        self.trace: list[tuple[float, str]] = []

    def play(self) -> None:
        for step in self._scenario.steps:
            self._position = step.source
            self._play(step)
            failures = [*self.cluster.crashes, *self.cluster.errors()]
            self._judge("no_internal_error", (failure.traceback for failure in failures))
            if failures or len(self.history.violations) >= VIOLATIONS_MAX:
                return
        if len(self._actions.healthy_nodes()) == len(self.cluster.hosts):
            self._judged_views()

    def _judge(self, check: str, errors: Iterable[str]) -> None:
        self.history.judged[check] += 1
        if text := "\n".join(errors):
            self.history.report(check, f"{self._position}\n{text:.3000}")

    def _play(self, step: Step) -> None:
        outputs = {self._actions.expand(pattern): is_wanted for pattern, is_wanted in step.outputs.items()}
        step = replace(step, outputs=outputs)
        views = self._judged_views() if step.command == "restart" else None
        start_unix_s = time.time()
        result = self._actions.perform(step)
        self.trace.append((start_unix_s, f"{step.source}\n{result.out}{result.err}".strip()))
        self._judge(RESPONSES, _response_errors(step, result))
        self._settle(step)
        self._judge(EFFECTS, self._effect_errors(step, start_unix_s))
        if views is not None:
            self._judged_views(views)
        self._judge_ledgers()

    def _settle(self, step: Step) -> None:
        deadline_s = self.cluster.clock.now_s + step.within_s
        while not are_expected(self._containers.new_events(), step) and self.cluster.clock.now_s < deadline_s:
            self._shell.advance(POLL_S)
        is_instant = step.outputs or step.fails or step.command.startswith(INSTANT_COMMANDS)
        if any(step.phases) or not is_instant:
            self._shell.advance(QUIET_S)

    def _effect_errors(self, step: Step, start_unix_s: float) -> Iterator[str]:
        events = self._containers.new_events()
        self._containers.judged.update(events)
        self.trace += [(event.unix_s, f"{event.kind}{event.container}") for event in events]
        if not are_expected(events, step):
            texts = [f"{event.kind}{event.container} at {event.unix_s - start_unix_s:.1f} s" for event in events]
            yield f"The hosts did: {', '.join(texts) or 'nothing'}"
        for name, expected in step.states.items():
            actual = str(len(self._containers.running(name))) if expected.isdigit() else self._state_of(name)
            if actual != expected:
                yield f"{name} is {actual}"

    def _state_of(self, name: str) -> str:
        path = f"/v1/jobs/{self._containers.job_ids.get(name)}"
        response = self._shell.call(self.cluster.request, self._actions.any_node(), "GET", path)
        return response.json()["state"] if response.is_success else response.text

    def _judged_views(self, before_restart: dict[str, Any] | None = None) -> dict[str, Any]:
        """Wait until gossip has made a node's views true, and return their stable values."""
        node = self._actions.any_node()
        for pause_s in VIEW_PAUSES_S:
            self._shell.advance(pause_s)
            views = self._shell.call(read_views, self.cluster, node)
            values = dict(stable_values(views))
            errors = list(view_errors(self.cluster, views))
            differences = list(difference_errors(before_restart or values, values))
            if not errors and not differences:
                break
        self._judge(VIEWS, errors)
        if before_restart is not None:
            self._judge(RESTARTS, differences)
        return values

    def _judge_ledgers(self) -> None:
        for node in self._actions.healthy_nodes():
            host = self.cluster.hosts[node]
            state = durable_state(host.parts.driver.machine)
            if state == self._judged_states.get(node):
                continue
            errors = self._shell.call(ledger_errors, host)
            if errors is not None:
                self._judged_states[node] = state
                self._judge(LEDGERS, errors)


def _response_errors(step: Step, result: CommandResult) -> Iterator[str]:
    output = result.out + result.err
    has_texts = all(bool(re.search(pattern, output)) == is_wanted for pattern, is_wanted in step.outputs.items())
    if bool(result.code) != step.fails or not has_texts or "Traceback" in output:
        yield f"The command exited with {result.code}: {output.strip()}"


def preload() -> None:
    """Fill the caches of the commands and routes once, before a process is forked for each scenario."""
    commands = ("set user/ana shares=1", "submit job => +job", "deploy web => +web")
    play(Scenario("preload", False, {}, [parse_step(command, "preload") for command in commands]))


def play(scenario: Scenario) -> Player:
    """Run a scenario on a new cluster, and return its finished player."""
    players = []

    def run(cluster: Cluster) -> None:
        accounts = AccountDatabase(cluster.root / "home")
        with replaced(client_substitutes(loop, cluster) | accounts.substitutes()):
            player = Player(Shell("simulated", cluster=cluster, loop=loop, accounts=accounts), scenario)
            players.append(player)
            try:
                player.play()
            except Exception:
                if not player.history.violations:  # Later steps can depend on the one that failed.
                    raise

    import_commands()
    loop = GuestLoop()
    loop.simulate(scenario.seed, run)
    return players[0]
