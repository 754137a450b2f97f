"""The archive of finished jobs. docs/internals/store.md describes its design."""
