"""The routes that start and follow operations (see node/operations/). They change work only through other routes."""
