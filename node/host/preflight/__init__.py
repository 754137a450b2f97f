"""Check whether a host is set up correctly to run a node.

Start reading at `checks.py`. The checks inspect the host through `HostView` and report each problem as a `Finding`.
"""
