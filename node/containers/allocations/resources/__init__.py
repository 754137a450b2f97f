"""Decide which limits, devices and host privileges a container gets.

Start reading at `Limiter` in `limiter.py`, which applies the node's `LimitPolicy`. `Grants` checks a job's requests
against the operator's `Allowances`.
"""
