# Retry a task with more memory, and let a script handle the kill of its child.
allocate='python -c "b\"x\" * (90 << 20)"'
run() { fofoca run --cpu 0.25 --memory 64M "$@" >&2 && echo "run: 0" || echo "run: $?"; }
run -- sh -c "echo plain >>.starts; exec $allocate"
run --retry-memory 1G -- sh -c "echo retried >>.starts; exec $allocate"
run -- sh -c "echo handled >>.starts; $allocate || { sleep 3; echo fallback >>.starts; }"
run --retry-memory 1G -- sh -c "echo waiting >>.starts; $allocate || { sleep 30; echo still waiting >>.starts; }"
cat .starts

# Changed in 0.10: With --retry-memory, a task that waited for its killed child, as a process pool does, was never
# retried. Such an attempt counted as failed in any case.
# Output:
# = run: 137
# = run: 0
# = run: 1
# = run: 0
# = plain
# = retried
# = retried
# = handled
# = fallback
# = waiting
# - still waiting
# = waiting
