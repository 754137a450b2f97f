"""Endpoints to list the cluster's problems, and to choose where it sends them."""

from typing import Literal

import msgspec

from cluster.problems.model import Problem, visible_to
from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.base.errors import Conflict
from node.peers.fan_out import call_all
from node.problems.problem_list import ProblemList
from node.problems.receivers import Receiver, Receivers
from scheduler.model.notice import NoticeKind


class ReceiversChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The new receivers of the cluster's problems. An omitted field stays as it is, and an empty one is removed."""

    webhook: str | None = None
    mail: tuple[str, ...] | None = None


class ReceiverDocument(msgspec.Struct, frozen=True):
    """A receiver of the cluster's problems.

    - `to`: the mail address, or the webhook's server. The rest of a URL is never returned.
    - `error`: why the last message failed, or empty.
    - `attempt_unix_s`: the time of the last message or attempt, if there was one.
    """

    kind: Literal["webhook", "mail"]
    to: str
    error: str
    attempt_unix_s: float | None


@route("GET /v1/cluster/problems")
async def list_problems(context: RequestContext, *, problems: ProblemList) -> list[Problem]:
    """List the problems, most severe first. Regular users see those of the cluster and of their own workloads."""
    principal = context.principal
    return list(problems.current()) if principal.operator else visible_to(principal.name, problems.current())


@route("GET /v1/cluster/receivers", operators="see where the cluster sends its problems")
async def list_receivers(context: RequestContext, *, receivers: Receivers) -> list[ReceiverDocument]:
    """List the receivers of the cluster's problems."""
    return [_document(receivers, receiver) for receiver in receivers.all()]


@route("POST /v1/cluster/receivers", operators="choose where the cluster sends its problems")
async def change_receivers(
    context: RequestContext, body: ReceiversChange, *, receivers: Receivers
) -> list[ReceiverDocument]:
    """Set or remove the webhook and the mail addresses to which the cluster sends its problems."""
    context.services.jobs.machine.version.require(11, "`fofoca cluster notify`")
    await receivers.change(body.webhook, body.mail, context.principal.name)
    context.record_event(NoticeKind.SETTING_CHANGED, "changed the receivers of the cluster's problems")
    return await list_receivers(context, receivers=receivers)


@route("POST /v1/cluster/receivers/test", operators="send a test message")
async def send_test(context: RequestContext, *, receivers: Receivers) -> list[ReceiverDocument]:
    """Send a test message from this node to each receiver. `error` has the outcome."""
    by_id = {receiver.id: receiver for receiver in receivers.all()}
    if not by_id:
        raise Conflict("Cannot send a test message: there is no receiver. Set a webhook or a mail address first.")
    errors = await call_all(by_id, lambda receiver_id: receivers.test(by_id[receiver_id]))
    return [msgspec.structs.replace(_document(receivers, each), error=errors[each.id]) for each in by_id.values()]


def _document(receivers: Receivers, receiver: Receiver) -> ReceiverDocument:
    delivery = receivers.delivery(receiver)
    kind: Literal["webhook", "mail"] = "webhook" if receiver.is_webhook else "mail"
    return ReceiverDocument(kind, receiver.server or receiver.to, delivery.error, delivery.attempt_unix_s or None)
