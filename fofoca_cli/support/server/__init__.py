"""The command server, which runs a user's repeated commands in forks of a process that has imported them.

The launcher in node/containers/runtime/native/command/ is its client:

1. The launcher hashes its context, limits, locale and installation into a key. The user's private table maps the key to
   the random name of an abstract socket. Without a server, the command runs directly and is counted.
2. Each side compares the other's context with its own. The server also checks that its code is still installed.
3. The server passes the connection to a worker that it has forked in advance, and the worker sends its PID.
4. The launcher sends the request and its descriptors. From now on, it runs the command itself only if the worker
   declines it, so a failure cannot run a command twice.
5. The worker sends the exit code. If a signal kills it, the server sends the negated signal number.

A worker runs one command, so commands may have global state. However, a module must not read the environment, the
directory, the streams or the time while it is imported. The page faults of a fork cost several times as much as
`sbatch` itself, so a worker runs another command after one that has set `repeated_commands.is_stateless`.
"""
