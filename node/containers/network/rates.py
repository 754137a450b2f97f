"""Limits how much a container may receive per second, by a script that LXC runs when the container's interface is made.

So the limit holds before the container's command runs, even if the agent dies. It is a token bucket (tc-tbf) on the
host's end of the interface and disappears with it. A rule (rules.py) limits what a container *sends*, because the
container controls its own end.
"""

from __future__ import annotations

BURST_MIN_BYTES = 16 << 10
LATENCY_MS = 100


def script(tc: str, host_end: str, rate_in: int) -> str:
    """Return a shell script; `tc` is the absolute path of the tool, the rate is in bytes per second."""
    burst = max(BURST_MIN_BYTES, rate_in // 50)
    bucket = f"rate {rate_in * 8}bit burst {burst} latency {LATENCY_MS}ms"
    return f"#!/bin/sh\nexec {tc} qdisc replace dev {host_end} root tbf {bucket}\n"
