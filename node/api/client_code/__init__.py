"""Generate the Python clients' requests and document types from the route declarations.

`python -m node.api.client_code` writes them to `fofoca/`. A test checks that they are current.
"""
