"""The names of `fofoca.transport.agents` that the commands use."""

from fofoca.transport.agents import AgentAddress, Agents, ApiResponse, iter_lines, parse_address, target, url_of

__all__ = ["AgentAddress", "Agents", "ApiResponse", "iter_lines", "parse_address", "target", "url_of"]
