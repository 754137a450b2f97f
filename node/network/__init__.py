"""Container networking: addresses, published ports, routes and firewall rules.

Start reading at `ContainerNetwork` in `container_network.py`. It uses `LocalNetworks` for the bridges, and `Firewall`
to load the nftables rules that `rules.py` generates. `PeerNetworks` tracks the networks of other nodes, `remote/`
connects containers with theirs, and `NetworkRepairer` restores settings that another program has changed.
"""
