# Connect to a service's ports as root and as another user, and publish a job's port on loopback.
fofoca lab up --nodes 2 >&2
small=(--image busybox --cpu 0.1)
fofoca service deploy web "${small[@]}" --constraint node=n2 --publish 8088:80 -- nc -ll -p 80 -e echo served >&2
address=$(fofoca service show web | grep -o '10\.77\.[0-9.]*' | head -1)
until fofoca lab exec n1 -- busybox nc -w 2 10.78.0.1 8088 </dev/null | grep served; do sleep 0.2; done
echo "root: $(fofoca lab exec n1 -- busybox nc -w 9 "$address" 80 </dev/null)"
echo "published: $(as_user busybox nc -w 9 10.78.0.1 8088 </dev/null)"
echo "unpublished: $(as_user busybox nc -w 9 "$address" 80 </dev/null || echo refused)"
echo "loopback: $(fofoca run "${small[@]}" --publish 8089:80:loopback -- echo accepted || echo refused)"

# Changed in 0.11: Every account reached unpublished ports, and every host reached a job's loopback port.
# Output:
# = served
# = root: served
# = published: served
# - unpublished: served
# + unpublished: refused
# - loopback: accepted
# + loopback: refused
