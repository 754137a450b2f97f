# Use host volumes that differ between the nodes: writable, read-only, and with a directory that Fofoca creates.
fofoca lab up --nodes 2 >&2
for node in n1 n2; do
    mkdir -m 700 ".$node-homes" ".$node-data"
    echo "data of $node" >".$node-data/input"
    sed -i "s#^homes = .*#homes = \"$PWD/.$node-homes:rw,create\"\ndata = \"$PWD/.$node-data:rw\"#" \
        "/run/fofoca-lab-$FOFOCA_LAB/$node.toml"
    fofoca lab kill "$node" >&2
    fofoca lab start "$node" >&2
done
run() { fofoca run --image busybox --cpu 0.1 "$@"; }
for node in n1 n2; do
    run --constraint "node=$node" --volume data:/data -- sh -c 'cp /data/input /data/output; chown 33:34 /data/output'
    echo "$(cat ".$node-data/output"), owned by $(stat -c %u:%g ".$node-data/output")"
    run --constraint "node=$node" --volume homes/ana/home:/home/ana -- touch "/home/ana/on-$node"
    ls ".$node-homes/ana/home"
done
run --volume data:/data:ro -- touch /data/forbidden || echo "read-only: $?"

# Output:
# = data of n1, owned by 33:34
# = on-n1
# = data of n2, owned by 33:34
# = on-n2
# = read-only: 1
