"""The gateway, which routes HTTP requests to sites and wakes sites on demand.

`proxy/` is the reverse proxy, and `sites/` locates and controls the sites. Start reading at `proxy/connection.py`.
"""
