"""The DNS server for containers, which resolves the names of tasks and services and forwards other queries.

Start reading at `Resolver` in `server.py`. `names.py` and `service_names.py` resolve the cluster's names, and
`Forwarder` queries the host's name servers.
"""
