"""Run the etcd cluster that stores the ledgers of a highly available cluster.

The state machines in `cluster/replication` make the decisions, and this package performs their I/O. Start reading at
`HighAvailability` in `high_availability.py`. `LocalMember` runs this host's etcd member, and `MembershipManager` adds
and removes members.
"""
