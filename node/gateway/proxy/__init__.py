"""The request door: an HTTP/1.1 proxy that finds, wakes and reaches the container a request is for."""
