"""Pull images from OCI registries.

Start reading at `RegistryClient` in `client.py`. `AllowedRegistries` restricts the registries that may be used, and
`ClusterPulls` coordinates pulls between nodes.
"""
