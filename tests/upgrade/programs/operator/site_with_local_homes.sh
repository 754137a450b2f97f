# Give each host its own homes. n1 and n2 have a copy of the customer's page, and the directory of n3 is empty.
cat >apps.toml <<'END'
[app.shop]
image = "busybox"
port = 8080
command = ["/bin/sh", "-c", "cd; test -e index.html || echo installer >index.html; exec httpd -f -p 8080"]
END
fofoca lab up --nodes 3 --no-ha --catalogue "$PWD/apps.toml" >&2
mkdir -m 700 .n1 .n2 .n3
for node in n1 n2; do
    mkdir -p ".$node/ana/home"
    echo "shop on $node" >".$node/ana/home/index.html"
done
for node in n1 n2 n3; do
    sed -i "s#^homes = .*#homes = \"$PWD/.$node:rw,create\"#" "/run/fofoca-lab-$FOFOCA_LAB/$node.toml"
    fofoca lab kill "$node" >&2
    fofoca lab start "$node" >&2
done
for number in 1 2 3; do
    for node in n1 n2 n3; do fofoca node cordon "$node" >&2; done
    fofoca node uncordon "n$number" >&2
    fofoca run --image busybox --cpu 0.1 -- true
    fofoca lab exec n1 -- curl -fsS -m 20 -H "Host: $number.example" -H 'X-User: ana' -H "X-Backend: b:u:ana:$number" \
        -H 'X-Application: shop' -H 'X-Homedir: ana/home' "http://10.78.0.$number:8650/" || echo "no site on n$number"
done

# Changed in 0.10: A host without the customers' files served a new, empty home.
# Output:
# = shop on n1
# = shop on n2
# - installer
# + no site on n3
