"""The firewall of a simulated host."""

from __future__ import annotations

from types import SimpleNamespace

SUBSTITUTES = {"node.network.nftables:Nftables": lambda: SimpleNamespace(run=lambda _: None)}
