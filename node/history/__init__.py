"""The archive of finished jobs. docs/internals/job-archive.md describes its design."""
