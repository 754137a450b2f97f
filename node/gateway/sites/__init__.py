"""Locate sites in the cluster, and serve the gateway's calls for the sites on this node.

Start reading at `SiteDirectory` in `directory.py`. `calls.py` defines the messages between nodes, and `UseReporter`
reports activity so that busy sites stay awake.
"""
