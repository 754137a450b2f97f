# Run jobs in a regular user's own lab, with the usual and with a private umask.
cat >user.sh <<'END'
trap 'fofoca lab down >&2' EXIT
fofoca lab up --nodes 1 >&2
fofoca run -- sh -c 'echo result >usual; exit 3' || echo "run: $?"
stat -c '%a %n' usual
umask 077
fofoca run -- touch .private
stat -c '%a %n' .private
fofoca run --image busybox -- echo "image: ignored" || echo "image: refused"
END
runuser -u "$ACCOUNT" -- bash -eu user.sh

# Changed in 0.11: A job with an image ran with the programs of the machine.
# Output:
# = run: 3
# = 644 usual
# = 600 .private
# - image: ignored
# + image: refused
