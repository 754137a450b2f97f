"""The web console, a browser application that uses only the HTTP API.

Every node serves it. The static files are in the `page` directory, and `routes` in `serving.py` serves them.
"""

from node.api.console.serving import PREFIX, routes

__all__ = ["PREFIX", "routes"]
