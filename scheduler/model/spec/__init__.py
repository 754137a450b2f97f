"""The optional parts of a job spec, such as limits, networking, files, security and queueing.

Each part is defined once and serves the API, the ledger and the wire. Most modules define a struct and a `check`
function that validates it. Some also have a `needs` function, which yields the node features that the part requires.
Start with `part.py`, which has the base class.
"""
