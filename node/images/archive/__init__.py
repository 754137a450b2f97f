"""Read untrusted tar, OCI and Docker archives, and build root file systems from them.

Start reading at `RootfsBuilder` in `rootfs_builder.py`. `fofoca.tar` parses archives with bounded memory, and
`CanonicalTar` produces the bytes that determine an image's digest.
"""
