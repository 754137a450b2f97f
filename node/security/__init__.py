"""Cluster keys, API tokens and the encryption of secrets.

Start reading at `ClusterKeys` in `keys.py`. `Tokens` issues and verifies tokens, and `JobSecrets` encrypts the
secrets of jobs.
"""
