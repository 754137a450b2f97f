# Use the API of another machine through an http:// address.
fofoca lab up --nodes 2 >&2
cat >.remote.sh <<'END'
unset FOFOCA_API FOFOCA_LAB_USERS
export FOFOCA_LAB=nolab XDG_CONFIG_HOME=$PWD/.config
fofoca login http://10.78.0.1:8642 >&2
env -u FOFOCA_TOKEN fofoca run --quiet --image busybox -- echo "stored login"
status() { curl --silent --noproxy '*' --output /dev/null --write-out "$1: %{http_code}\n" "${@:2}"; }
status metrics http://10.78.0.1:8642/metrics
status "token to this machine" -H "Authorization: Bearer $FOFOCA_TOKEN" http://10.78.0.2:8642/v1/nodes
status "token to another machine" -H "Authorization: Bearer $FOFOCA_TOKEN" http://10.78.0.1:8642/v1/nodes
END
fofoca lab exec n2 -- bash -eu .remote.sh

# Changed in 0.11: The API accepted tokens in plain text, which anyone on the network could read.
# Output:
# = stored login
# = metrics: 200
# = token to this machine: 200
# - token to another machine: 200
# + token to another machine: 400
