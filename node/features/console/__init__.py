"""The web console, a browser application that uses only the HTTP API.

Every node serves it. `serving.py` serves the static files in `page/`, and `routes.py` logs local accounts in.
"""
