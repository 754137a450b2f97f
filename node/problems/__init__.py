"""The list of problems and its receivers, for the API.

`cluster/problems/` makes the decisions. `node/agent/problems/` gathers the facts and sends the messages.
"""
