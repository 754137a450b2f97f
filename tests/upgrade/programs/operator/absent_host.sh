# Cancel a task with --on-lost single on an unreachable host, and remove objects before that host returns.
fofoca lab up --nodes 3 >&2
echo word | fofoca secret create removed - >&2
echo word | fofoca secret create kept - >&2
small=(--image busybox --cpu 0.1)
single=$(fofoca submit "${small[@]}" --constraint node=n3 --on-lost single -- sh -c 'echo started; sleep 600')
next=$(fofoca submit "${small[@]}" --dependency "afterany:$single" -- echo successor)
until fofoca logs "$single" | grep started; do sleep 0.2; done
fofoca lab kill n3 --host >&2
fofoca job cancel "$single" >&2
until fofoca secret rm removed >&2; do sleep 1; done
fofoca lab start n3 >&2
fofoca job wait "$next" >&2
fofoca logs "$next"
fofoca job wait "$single" >&2 || echo "wait: $?"
fofoca lab exec n3 -- fofoca run "${small[@]}" --constraint node=n3 -- echo returned
fofoca lab exec n3 -- fofoca secret ls | awk 'NR > 1 {print $1}'

# Output:
# = started
# = successor
# = wait: 1
# = returned
# = kept
