"""Container networking: addresses, published ports, routes and firewall rules.

Start reading at `ContainerNetwork` in `container_network.py`. `rules.py` generates the nftables rules,
`PeerNetworks` tracks the networks of other nodes, `remote/` connects containers with theirs, and `NetworkRepairer`
restores settings that another program has changed.
"""
