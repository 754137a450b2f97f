"""Named volumes that belong to users, and their quotas.

Start reading at `UserVolumes` in `user_volumes.py`. `VolumeRegistry` replicates the list of volumes between nodes,
and `VolumeQuotas` limits their sizes.
"""
