"""Hand over this host's etcd membership before the host leaves permanently. Its agent must be stopped."""

import time
from collections.abc import Callable

import trio

from cluster.replication.founding import Refusal, Retirement, retirement_step
from cluster.replication.model import ListedMember
from cluster.replication.planner import MEMBERS
from cluster.replication.reconciler import updated_location
from node.base.errors import Conflict
from node.config.agent import AgentConfig
from node.config.node_address import with_node_address
from node.ledger.etcd.client import EtcdClient, EtcdError
from node.ledger.etcd.homes import has_holder, list_homes
from node.ledger.etcd.ledger import home_prefix
from node.ledger.managed_etcd import member_calls
from node.ledger.managed_etcd.local_member import LocalMember

POLL_S = 1.0
UNAVAILABLE_MAX_S = 20.0
TIMEOUT_S = 600.0


async def hand_over(config: AgentConfig, report: Callable[[str], None], force: bool = False) -> None:
    """Replace or remove this host's member, if it has one. `report` receives progress messages.

    Raises Conflict if the other nodes would lose their quorum or their ledgers. With `force`, the member is only
    stopped and its data is moved aside.
    """
    local = LocalMember(config, config.data_dir)
    membership = local.process.membership()
    if membership is None or membership.etcd != local.place.now.etcd:
        return
    if force:
        await trio.to_thread.run_sync(local.process.remove)
        return
    local = LocalMember(with_node_address(config), config.data_dir)
    report("Handing over this host's etcd membership")
    await trio.to_thread.run_sync(local.start)
    async with local.place.member_client() as etcd:
        try:
            with trio.fail_after(TIMEOUT_S):
                members = await _retire(config, local, etcd)
        except (Refusal, trio.TooSlowError) as error:
            reason = str(error) or f"its successor has not caught up within {TIMEOUT_S:g} s. Run the command again."
            raise Conflict(
                f"Cannot remove this host from the cluster: {reason} To remove it anyway, add --force."
            ) from None
    await local.place.adopt(updated_location(local.place.now, members, time.time()))
    voter_names = sorted(member.name for member in members if not member.is_learner)
    if voter_names != [config.node_name]:
        await trio.to_thread.run_sync(local.process.remove)
    report(f"Job records are stored on {', '.join(voter_names)}.")
    if len(voter_names) < MEMBERS:
        report("The cluster tolerates no host failure until you add a host with `fofoca cluster invite`.")


async def _retire(config: AgentConfig, local: LocalMember, etcd: EtcdClient) -> list[ListedMember]:
    """Run the retirement to its end, and return the remaining members. Raises Refusal."""
    started_s = responded_s = trio.current_time()
    while True:
        try:
            members = await member_calls.list_members(etcd)
            responded_s = trio.current_time()
            if await _step(config, local, etcd, members, responded_s - started_s):
                return members
        except EtcdError as error:
            if trio.current_time() > responded_s + UNAVAILABLE_MAX_S:
                raise Refusal(
                    f"etcd has no quorum ({error}), and this host's data may be needed to restore it. Start the other "
                    "members first."
                ) from None
        await trio.sleep(POLL_S)


async def _step(
    config: AgentConfig, local: LocalMember, etcd: EtcdClient, members: list[ListedMember], waited_s: float
) -> bool:
    """Perform one step, and return whether the retirement is complete."""
    membership = local.process.membership()
    member_id = membership.member_id if membership else ""
    member_id = member_id or next((member.id for member in members if member.name == config.node_name), "")
    probes = await member_calls.probe_members(local.place, members)
    prefix = config.ledger.etcd_prefix
    cluster = config.cluster.name
    homes = await list_homes(etcd, prefix, cluster, skip=[config.node_name])
    running_homes = [home for home in homes if await has_holder(etcd, home_prefix(prefix, cluster, home))]
    step = retirement_step(member_id, members, probes, running_homes, waited_s)
    if step is Retirement.DONE:
        return True
    own_member = next(member for member in members if member.id == member_id)
    other_voters = [
        member for member in members if member is not own_member and member.id in probes and not member.is_learner
    ]
    if other_voters and member_id in probes and probes[member_id].leader == member_id:
        # The reconciler runs on the leader's host, and this host's agent is stopped.
        successor = max(other_voters, key=lambda member: member.name in running_homes)
        await member_calls.transfer_leadership(local.place, own_member, successor.id)
    elif step is Retirement.WAIT:
        await member_calls.mark_retiring(etcd, member_id)
    else:
        await etcd.call("/v3/cluster/member/remove", {"ID": member_id})
    return False
