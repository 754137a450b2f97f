"""Supply the components for the console's routes."""

from node.agent.parts import BaseParts, SchedulerParts
from node.agent.subsystems.wiring import Wiring
from node.config.addresses import is_loopback
from node.features.console.login_codes import LoginCodes
from node.features.console.what_if_runs import WhatIfRuns


def start(wiring: Wiring, base: BaseParts, parts: SchedulerParts) -> None:
    api = wiring.config.api
    uses_tls = api.tls_cert is not None or not is_loopback(wiring.config.node.address or api.host)
    wiring.api.add(LoginCodes, LoginCodes(base.gossip.key_ring, session_s=api.console_session_s, uses_tls=uses_tls))
    wiring.api.add(WhatIfRuns, WhatIfRuns())
