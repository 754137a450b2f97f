"""The cluster's one list of problems, from which commands, the console, metrics and notifications derive.

`rules.py` turns `facts.py` into the problems of `model.py`. `announcements.py` decides when to send them, and from
which host. `node/problems/` gathers the facts.
"""
