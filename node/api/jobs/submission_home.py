"""Route a submission to the home node that the client specifies, so that it can be retried through any node."""

from typing import Any

from node.api.framework.forward import at_node
from node.api.framework.parameters import Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import LocalHandler

HOME = Parameter("home", "string", "the node that must accept the submission, for a retry through another node")
KEY = Parameter("key", "string", "the idempotency key. Use it instead of the header `Idempotency-Key` with `home`")


async def at_requested_home(context: RequestContext, handle_locally: LocalHandler) -> Any:
    """Handle a submission on the node in the parameter `home`, or by default on this node."""
    home = context.text("home") or context.services.node
    if home != context.services.node:
        context.pins()  # The home node trusts this parameter in a forwarded request.
        # A forwarded request carries neither the caller's local account nor any header.
        if context.principal.account is not None:
            context.refuse("home", because="a local account can submit only on its own node")
        if not context.text("key"):
            context.refuse("home", because="the parameter `key` is missing")
    return await at_node(context, handle_locally, home)
