"""Back up a whole cluster into one encrypted file, and restore it on new hosts.

`archive.py` defines the file, `collector.py` creates it on a running agent, `merge.py` combines its ledgers, and
`restore.py` and `stored_data.py` write a new host's data directory. `snapshots.py` makes such a file every day.
"""
