"""Send requests to any reachable node, and submit jobs exactly once.

Only the node that received a submission can tell whether it created the job. If the response is lost, the client
therefore repeats the request with the same idempotency key for the same home node. Any other node forwards it there,
or in a highly available cluster to the failover node that has taken over that home node's ledger.
"""

import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from fofoca.api import Request, target
from fofoca.documents import NodeDocument
from fofoca.errors import (
    AgentUnreachable,
    ApiProblem,
    NoAgent,
    OutcomeUnknown,
    SubmissionUnknown,
    Unavailable,
)
from fofoca.routes import API
from fofoca.steps import Blocking, Operation, Send, Sleep
from fofoca.transport.agents import CONSENT_HEADER, AgentAddress, Agents, ApiResponse, parse_address

RETRY_S = 120.0
"""The default time to retry a request. It exceeds the time that a home node's failover takes."""
PAUSE_S = 0.1
PAUSE_S_MAX = 2.0
GREETING_TIMEOUT_S = 10.0
SUBMIT_TIMEOUT_S = 30.0
LEARNED_MAX = 16
RELEARN_S = 300.0
DISK_FULL = 507


class Failover:
    """The known addresses of a cluster in order of preference, and the retry rules. Threads can share an instance.

    `consent` is the value of CONSENT_HEADER for all requests.
    """

    def __init__(
        self,
        agents: Agents,
        retry_s: float = RETRY_S,
        clock: Callable[[], float] = time.monotonic,
        *,
        consent: str = "",
    ) -> None:
        self._consent = consent
        agents.accepted_risks = [code.strip() for code in consent.split(",")]
        self.clock = clock
        self._agents = agents
        self._retry_s = retry_s
        self._lock = threading.Lock()
        self.addresses = agents.addresses
        self._names: dict[AgentAddress, str] = {}
        """The name of the node at each address that has responded."""
        self._learned_at: float | None = None

    def agents(self, *addresses: AgentAddress) -> Agents:
        """Return a blocking transport for these addresses, or by default for all known addresses."""
        return self._agents.with_addresses(addresses or self.addresses)

    def address_of(self, node: str) -> Operation[AgentAddress | None]:
        """Return the known address at which a node responds, if there is one. No other address receives a request."""
        nodes = (yield from self.call(API.list_nodes())).json()
        listed = [parse_address(f"http://{row['address']}") for row in nodes if row["name"] == node and row["address"]]
        for address in self.addresses:
            is_listed = any((address.host, address.port) == (own.host, own.port) for own in listed)
            if is_listed or address.socket_path:
                with suppress(AgentUnreachable, ApiProblem):  # The caller then goes through another node.
                    yield from self._greet(address)
            if self._names.get(address) == node:
                return address
        return None

    def call[Decoded](
        self, request: Request[Decoded], *, repeatable: bool = True, until: float | None = None
    ) -> Operation[ApiResponse[Decoded]]:
        """Send a request. Unless it is `repeatable`, it is retried only if nothing was sent."""

        def attempt(address: AgentAddress) -> Operation[ApiResponse[Decoded]]:
            return self._send(address, request)

        return self._retry(attempt, repeatable, until)

    def _send[Decoded](self, address: AgentAddress, request: Request[Decoded]) -> Operation[ApiResponse[Decoded]]:
        if self._consent:
            request = request._replace(headers={**(request.headers or {}), CONSENT_HEADER: self._consent})
        try:
            response: ApiResponse[Decoded] = yield Send(address, request)
        except ApiProblem as problem:
            if "consent" in problem.document and self._agents.risk_prompt is None:  # Only commands have a prompt.
                codes = sorted(set(problem.document["warning_codes"]))
                problem.args = (f"{problem} In Python, use a client with `accept_risks={codes}`.",)
            raise
        return response

    def transfer[Result](self, function: Callable[[Agents], Result]) -> Operation[Result]:
        """Call a blocking function that is safe to repeat, with a transport for one node at a time."""

        def attempt(address: AgentAddress) -> Operation[Result]:
            result: Result = yield Blocking(partial(function, self.agents(address)))
            return result

        return self._retry(attempt, repeatable=True, until=None)

    def submit[Decoded](self, submission: Request[Decoded]) -> Operation[ApiResponse[Decoded]]:
        """Post a submission so that it takes effect at most once. Raises SubmissionUnknown if that stays undecided."""
        key = os.urandom(16).hex()
        home = ""
        is_in_doubt = False

        def attempt(address: AgentAddress) -> Operation[ApiResponse[Decoded]]:
            nonlocal home, is_in_doubt
            if not is_in_doubt:
                home = self._names[address]
            # The home node is always specified, because the address may belong to a load balancer.
            pinned = submission._replace(target=target(submission.target, {"home": home, "key": key}))
            try:
                return (yield from self._send(address, pinned._replace(timeout_s=SUBMIT_TIMEOUT_S)))
            except (AgentUnreachable, ApiProblem) as error:
                is_in_doubt = is_in_doubt or _may_have_taken_effect(error)
                raise

        try:
            return (yield from self._retry(attempt, repeatable=True, until=None))
        except (AgentUnreachable, ApiProblem) as error:
            if is_in_doubt:
                raise SubmissionUnknown(home, str(error)) from error
            raise

    def _retry[Result](
        self, attempt: Callable[[AgentAddress], Operation[Result]], repeatable: bool, until: float | None
    ) -> Operation[Result]:
        """Repeat an attempt. If all attempts fail and one has an unknown outcome, raise that attempt's error."""
        unconfirmed: OutcomeUnknown | None = None
        deadline: float | None = None
        pause_s = PAUSE_S
        failures = 0
        while True:
            address = self.addresses[0]
            is_sent = False
            try:
                yield from self._greet(address)
                is_sent = True
                return (yield from attempt(address))
            except (AgentUnreachable, Unavailable, OutcomeUnknown) as error:
                self._demote(address)
                failures += 1
                if isinstance(error, OutcomeUnknown):
                    unconfirmed = error
                if is_sent and not repeatable and not isinstance(error, NoAgent):
                    raise
                if deadline is None:
                    deadline = self.clock() + self._retry_s
                tried_all = failures >= len(self.addresses)
                # A cluster that has never responded is probably misconfigured, so that waiting would not help.
                is_hopeless = not self._names or (isinstance(error, ApiProblem) and error.status == DISK_FULL)
                is_late = self.clock() >= (deadline if until is None else min(deadline, until))
                if tried_all and (is_hopeless or is_late):
                    if unconfirmed is None:
                        raise
                    raise unconfirmed from None
            except ApiProblem:
                if unconfirmed is None:
                    raise
                raise unconfirmed from None
            if tried_all:
                yield Sleep(pause_s)
                pause_s = min(PAUSE_S_MAX, pause_s * 2)

    def _demote(self, address: AgentAddress) -> None:
        with self._lock:
            self.addresses = (*(agent for agent in self.addresses if agent != address), address)

    def _greet(self, address: AgentAddress) -> Operation[None]:
        """Find out which node has this address, and periodically learn the addresses of the other nodes."""
        if address not in self._names:
            identity = yield from _fetch_for_greeting(address, API.get_identity())
            self._names[address] = identity["node"]
            if address.socket_path and not self._agents.authorization:
                with self._lock:  # Only a socket identifies a user who has no token.
                    self.addresses = tuple(agent for agent in self.addresses if agent.socket_path)
        if address.host and (self._learned_at is None or self.clock() > self._learned_at + RELEARN_S):
            nodes = yield from _fetch_for_greeting(address, API.list_nodes())
            resolved = yield Blocking(partial(_resolve, address.host))
            learned = other_addresses(address, resolved, self._names[address], nodes)
            with self._lock:
                self._learned_at = self.clock()
                known_endpoints = {(agent.host, agent.port) for agent in self.addresses}
                self.addresses += tuple(agent for agent in learned if (agent.host, agent.port) not in known_endpoints)


def _fetch_for_greeting[Decoded](address: AgentAddress, request: Request[Decoded]) -> Operation[Decoded]:
    response: ApiResponse[Decoded] = yield Send(address, request._replace(timeout_s=GREETING_TIMEOUT_S))
    return response.json()


def add_other_addresses(agents: Agents) -> None:
    """Let a blocking transport whose only address is a TCP one fail over to the other nodes. Raises its errors."""
    (address,) = agents.addresses
    name = agents.get_identity().json()["node"]
    agents.addresses += tuple(other_addresses(address, _resolve(address.host), name, agents.list_nodes().json()))


def other_addresses(
    address: AgentAddress, resolved: set[str], name: str, nodes: list[NodeDocument]
) -> list[AgentAddress]:
    """Return the API addresses of the other live nodes. `resolved` has the IP addresses of the node `name`.

    The list is empty unless the client reached that node at its address in the cluster's network. Behind a tunnel or
    a proxy, the other addresses may belong to unrelated hosts, which must not receive the token.
    """
    scheme = "https" if address.tls else "http"
    live = (node for node in nodes if node["state"] == "alive" and node["address"])
    addresses = {node["name"]: parse_address(f"{scheme}://{node['address']}") for node in live}
    cluster_address = addresses.pop(name, None)
    if cluster_address is None or cluster_address.host not in resolved or cluster_address.port != address.port:
        return []
    return list(addresses.values())[:LEARNED_MAX]


def _resolve(host: str) -> set[str]:
    try:
        results = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        return {str(socket_address[0]) for *_, socket_address in results}
    except OSError:  # The client then continues with the addresses that it has.
        return set()


def _may_have_taken_effect(error: AgentUnreachable | ApiProblem) -> bool:
    if isinstance(error, ApiProblem):
        return error.status >= 500 and error.status != DISK_FULL
    return error.is_unresponsive
