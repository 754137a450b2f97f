"""API handlers for the cluster itself: nodes, users, tokens, keys, settings, events and metrics.

Each module serves one resource. Start reading at `nodes.py`.
"""
