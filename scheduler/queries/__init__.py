"""Read-only queries of a node's scheduler, and the views that they return. Start with `queries.py`."""
