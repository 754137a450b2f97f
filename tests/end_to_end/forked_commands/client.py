"""Have `server.py` run a command, and exit as that command did.

    python -IS client.py DESCRIPTOR PROGRAM ARGUMENT...

This script imports only modules that are written in C, because `os` and `socket` would double its run time.
"""

import _socket
import _struct
import marshal
import posix
import sys

server = _socket.socket(fileno=int(sys.argv[1]))
connection, remote_end = _socket.socketpair()
descriptors = _struct.pack("4i", 0, 1, 2, remote_end.fileno())
server.sendmsg([b"\0"], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, descriptors)])
remote_end.close()
connection.sendall(marshal.dumps((sys.argv[2:], posix.environ, posix.getcwd())))
code = int(connection.recv(16))
if code < 0:
    posix.execv("/bin/sh", ["sh", "-c", f"kill {code} $$"])  # Python would handle some signals itself.
posix._exit(code)
