"""The guards of the write lease protocol against delayed messages, restarts and a former home node."""

from math import inf

import pytest
from msgspec.structs import replace

from scheduler import SchedulerConfig
from scheduler.core.effects import Effects
from scheduler.executor.witness import Witness
from scheduler.home.write_leases import WriteLeases
from scheduler.model.actions import Send, SetWriteLease
from scheduler.model.codec import decode
from scheduler.model.events import Timer, WriteLeasesFound
from scheduler.model.messages import Admit, Admitted, Refused, Renewal, RenewalRequest, Revocation, TermsRequest
from scheduler.model.spec.files import Files, Volume
from scheduler.model.write_lease import HeldLease, LeaseTerms
from tests.scheduler.executor.harness import Node, spec
from tests.scheduler.parts import make_shared


def sent(now, handler, *arguments, **options):
    fx = Effects(now)
    handler(fx, *arguments, **options)
    return [item for action in fx.outcome().actions if isinstance(action, Send) for item in decode(action.message)]


def renewal(now, *, is_expired=False):
    return RenewalRequest("n3", 1, now, 0.0, is_expired, is_leaving=False)


@pytest.fixture
def witness():
    witness = Witness(make_shared(SchedulerConfig()))
    witness.restore(Effects(100.0), {})
    return witness


def test_restarted_witness_assumes_that_it_has_just_voted_and_refused(witness):
    assert not sent(101.0, witness.on_renewal_request, "n2", renewal(1.0))
    assert sent(101.0, witness.on_renewal_request, "n4", renewal(1.0, is_expired=True))
    assert not sent(130.0, witness.on_revocation, "n3", Revocation("n2", 1, 0.0))
    assert sent(133.0, witness.on_revocation, "n3", Revocation("n2", 1, 0.0))


def test_witness_refuses_for_a_while_after_a_revocation(witness):
    assert sent(200.0, witness.on_revocation, "n3", Revocation("n2", 1, 0.0))
    assert not sent(202.9, witness.on_renewal_request, "n2", renewal(1.0))
    assert sent(204.0, witness.on_renewal_request, "n2", renewal(2.0))
    assert not sent(233.0, witness.on_revocation, "n3", Revocation("n2", 1, 0.0))


def test_home_confirms_only_requests_of_its_epoch_and_only_while_it_is_the_home():
    leases = WriteLeases(make_shared(SchedulerConfig()), lambda: 100.0)
    (first,) = sent(1.0, leases.on_terms_request, "n2", TermsRequest(1, 1.0, 0), are_current=True)

    def confirmations(now, epoch, *, are_current=True):
        request = TermsRequest(1, now, first.terms.serial, epoch, voted_until_s=500.0)
        responses = sent(now, leases.on_terms_request, "n2", request, are_current=are_current)
        return [response.confirmed_until_s for response in responses]

    assert confirmations(2.0, epoch=0) == [500.0]
    assert confirmations(3.0, epoch=0, are_current=False) == [-inf]
    assert confirmations(4.0, epoch=1) == [-inf]
    assert confirmations(100.0, epoch=0) == []


@pytest.mark.parametrize(("lease_epoch", "cause"), [(1, "was delayed"), (2, "volume")])
def test_node_refuses_a_request_from_before_a_revocation(lease_epoch, cause):
    node = Node()
    node.handle(WriteLeasesFound((HeldLease("home", inf, epoch=2),)))
    writer = replace(spec(100), files=Files(volumes=(Volume("shared", "/data"),)))
    request = Admit(1001, "ana", writer, ((0, 1),), node.machine._parts.executor.reporter.boot_epoch)

    items = node.sent_items(node.receive("home", replace(request, lease_epoch=lease_epoch)), "home")

    (response,) = (item for item in items if isinstance(item, Admitted | Refused))
    assert cause in response.cause  # The node has no such volume, which is checked later.


def test_votes_alone_do_not_revive_an_expired_lease():
    node = Node()
    node.now = 50.0
    actions = node.handle(WriteLeasesFound((HeldLease("n1", 40.0, LeaseTerms(1, ("n2",))),)))
    (request,) = (item for item in node.sent_items(actions, "n2") if isinstance(item, RenewalRequest))
    assert request.is_expired

    actions = node.receive("n2", Renewal("n1", request.boot_epoch, request.clock_s, 30.0))
    node.now = 52.0
    node.handle(Timer())

    assert [item.voted_until_s for item in node.sent_items(actions, "n1") if isinstance(item, TermsRequest)] == [80.0]
    assert not any(isinstance(action, SetWriteLease) for action in node.actions)
