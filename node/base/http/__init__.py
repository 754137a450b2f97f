"""Low-level HTTP/1.1 code that the API server, its client and the gateway share.

`heads.py` parses message heads, `messages.py` validates them, and `framing.py` reads bodies. `connections.py` accepts
connections and shuts them down gracefully, `streams.py` provides buffered and pooled connections, and `outbound.py` has
the rules for requests to outside servers.
"""
