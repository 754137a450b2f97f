# Let idle hosts sleep, keep using the queue leader's address, and wake a host for a job.
fofoca lab up --nodes 5 --no-ha --power >&2
fofoca cluster enable-ha n2 n3 n4 >&2
fofoca settings set power/default enabled=true idle=3s stop_timeout=8s >&2
state() { fofoca lab exec n2 -- fofoca node power 2>/dev/null | awk -v host="$1" '$1 == host {print $2}'; }
until test "$(state n5)" = asleep; do sleep 1; done
echo "the queue leader is $(state n1)"
fofoca lab exec n1 -- fofoca run --image busybox --constraint node=n5 -- echo woken

# Output:
# = the queue leader is awake
# = woken
