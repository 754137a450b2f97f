"""The ledger implementation that stores its rows in a local SQLite file.

Start reading at `SqliteLedger` in `ledger.py`. `salvage.py` recovers rows from a damaged file, and `SpaceReserve`
reserves disk space for the ledger.
"""
