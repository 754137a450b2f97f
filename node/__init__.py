"""The agent, which performs the I/O for the pure state machines in `scheduler` and `cluster`.

Start reading at `Agent` in `agent/agent.py`. The subpackages are layered, from `base` at the bottom to `agent` at the
top.
"""
