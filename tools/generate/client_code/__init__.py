"""Generate the Python clients' requests and document types from the route declarations.

`python -m tools.generate` writes them to `fofoca/`. A test checks that they are current.
"""
