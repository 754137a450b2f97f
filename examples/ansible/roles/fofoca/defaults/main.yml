# These variables are required:
#   fofoca_cluster_key    the output of `openssl rand -base64 32`
#   fofoca_package        the .deb or .rpm file on the control node
#   fofoca_nodes_network  the IPv4 network of the nodes, which firewalld must admit

fofoca_cluster_name: main
fofoca_node_name: "{{ inventory_hostname_short }}"
fofoca_labels: {}

# The hosts that an agent contacts to join. Each node uses the address with which it reaches them.
fofoca_seed_hosts: "{{ groups.fofoca[:3] }}"

# Use nat if the network drops packets with container addresses, as most clouds do.
fofoca_network_mode: routed

# The last ten bits of a node's address select its /22 in this range. Widen it if the nodes' network exceeds a /22.
fofoca_address_pool_range: 10.128.0.0/12

# Whether to enable high availability when the third node has joined.
fofoca_high_availability: true

# Further sections of agent.toml, such as [resources].
fofoca_extra_config: ""

# The ports that firewalld opens to the other nodes. MPI uses arbitrary ports, so add 1024-65535/tcp for it.
fofoca_node_ports: [7946-7948/tcp, 7946/udp, 8642/tcp, 61000-61199/tcp, 61000-61199/udp]

# Whether to put sbatch and the other commands in /usr/local/bin. They would hide those of an installed Slurm.
fofoca_slurm_commands: true
