"""Limit a container's incoming bandwidth with a script that LXC runs when it creates the interface.

The limit is therefore in place before the container's command starts, even if the agent crashes. It is a token bucket
(tc-tbf) on the host end of the interface and is removed with the interface. Outgoing traffic is limited by a rule in
`rules.py` instead, because the container controls its own end.
"""

BURST_MIN_BYTES = 16 << 10
LATENCY_MS = 100


def script(tc: str, host_end: str, rate_in: int) -> str:
    """Return the shell script. `tc` is the tool's absolute path, and `rate_in` is in bytes per second."""
    burst = max(BURST_MIN_BYTES, rate_in // 50)
    bucket = f"rate {rate_in * 8}bit burst {burst} latency {LATENCY_MS}ms"
    return f"#!/bin/sh\nexec {tc} qdisc replace dev {host_end} root tbf {bucket}\n"
