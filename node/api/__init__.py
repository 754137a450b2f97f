"""The HTTP API of a node.

Every node serves the same API and forwards a request to another node when necessary. Most modules define the handlers
for one resource. The infrastructure is in these modules:

- `routes.py`: the `@route` decorator, which declares each endpoint above its handler. Start reading here.
- `app.py`: assembles the routes into an ASGI application.
- `server.py`: listens on the sockets.
- `http_server.py`: implements HTTP/1.1.
- `rpc.py`: serves calls from other nodes.
- `forward.py`: forwards requests to other nodes.
- `documents.py`: defines the JSON responses.
"""
