# Connect to a project's unpublished port from inside the project, and from another job of its owner.
cat >compose.yaml <<'END'
name: closed
services:
  db: {image: busybox, command: httpd -f -p 80, mem_limit: 16m, stop_grace_period: 0s}
END
fofoca compose up >&2
trap 'fofoca compose down >&2' EXIT
probe='for try in 1 2 3; do nc -w 3 closed-db 80 -e true && echo reached && exit; sleep 1; done; echo refused'
echo "inside: $(fofoca compose run db sh -c "$probe")"
echo "outside: $(fofoca run -q --image busybox --network bridge --cpu 100m --memory 16M -- sh -c "$probe")"

# Changed in 0.11: Every task of the owner reached a project's unpublished ports, unlike in Docker.
# Output:
# = inside: reached
# - outside: reached
# + outside: refused
