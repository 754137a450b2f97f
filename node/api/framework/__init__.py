"""The infrastructure that all API handlers share: routing, authentication, forwarding and the HTTP server.

Start reading at `Route` in `routes.py`. A handler receives a `RequestContext` (`request.py`) and reaches the agent's
components through `Services` (`services.py`). `problems.py` converts exceptions into error responses.
"""
