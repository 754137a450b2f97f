"""Run the etcd cluster that stores the ledgers of a highly available cluster.

Start reading at `HighAvailability` in `high_availability.py`. `LocalMember` runs this host's etcd member.
`MembershipManager` adds and removes members, as decided by `member_planner.py`.
"""
