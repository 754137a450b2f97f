"""The ledger implementation that stores its rows in etcd.

Start reading at `EtcdLedger` in `ledger.py`. `EtcdClient` sends the requests, and `RecordLock` ensures that only one
agent writes to a ledger.
"""
