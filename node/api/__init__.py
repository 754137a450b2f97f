"""The HTTP API of a node.

server.py        listens
rpc.py           answers the calls of other nodes
http_server.py   speaks HTTP
app.py           puts the routes together
routes.py        how a request is declared: once, above the function that answers it
"""
