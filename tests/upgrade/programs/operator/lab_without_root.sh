# Run jobs in a regular user's own lab, with the usual and with a private umask.
cat >user.sh <<'END'
trap 'fofoca lab down >&2' EXIT
fofoca lab up --nodes 1 >&2
fofoca run -- sh -c 'echo result >usual; exit 3' || echo "run: $?"
stat -c '%a %n' usual
umask 077
fofoca run -- touch .private
stat -c '%a %n' .private
END
runuser -u "$ACCOUNT" -- bash -eu user.sh

# Changed in 0.10: The job ignored its submitter's umask, so other users could read private results.
# Output:
# = run: 3
# = 644 usual
# - 644 .private
# + 600 .private
