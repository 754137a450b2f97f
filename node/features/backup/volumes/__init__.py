"""Backups of user volumes with restic. cluster/volume_backups.py makes the decisions."""
