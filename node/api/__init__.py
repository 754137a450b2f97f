"""The HTTP API of a node.

Every node serves the same API and forwards a request to another node when necessary. Start reading at the `@route`
decorator in `framework/routes.py`, which declares each endpoint above its handler. `app.py` assembles the routes
into an ASGI application, and `schema/` defines the JSON documents. The handlers are in `jobs/`, `tasks/`,
`workloads/`, `storage/` and `cluster/`.
"""
