"""The lab: a multi-node cluster on one machine, for experiments, the demo and the end-to-end tests.

When root starts a lab, each node is a small isolated host. It has a network namespace with a bridge, connected to the
other nodes through a fabric namespace. It also has a PID namespace whose first process, the host process, starts the
agent. Killing the host process stops the whole node at once, like a power failure. Without root, nodes are plain
processes on loopback ports, and tasks are plain processes too.

Start reading at `control.py`.

- `control.py`: the operations up, down, kill, start, cut and heal.
- `layout.py`: names, addresses and directories. Everything that a lab creates has a predictable name.
- `state.py`: lab.json, the record of a running lab.
- `network.py`: namespaces, links and partitions.
- `relay.py`: access to the nodes from this machine's shell and browser.
- `node_ports.py` and `forwarding.py`: the ports that the relay finds, and its connections.
- `uplink.py` and `dns_relay.py`: the outside access of an online lab.
- `host_process.py`: the first process of a node.
- `fork_server.py`: the fast start of a large lab's agents.
- `blackhole.py`: the silent replacement for a node that is powered off.
- `configuration.py`: the agents' configuration files and the cluster key.
- `hosts.py`: creating and starting nodes.
- `status.py`: inspecting a running lab.
- `cleanup.py`: removing a lab completely, even after a crash.
- `demo.py`: the guided tour.
"""
