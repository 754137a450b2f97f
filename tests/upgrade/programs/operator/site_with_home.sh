# Serve a site from its home through a sleep and a restart, and count its starts.
cat >apps.toml <<'END'
[app.shop]
image = "busybox"
port = 8080
command = ["/bin/sh", "-c", "cd; echo start >>index.html; exec httpd -f -p 8080"]
END
fofoca lab up --nodes 2 --catalogue "$PWD/apps.toml" >&2
visit() {
    fofoca lab exec n1 -- curl -fsS -H 'Host: ana.example' -H 'X-User: ana' -H 'X-Backend: b:u:ana:1' \
        -H 'X-Application: shop' -H 'X-Homedir: ana/home' http://10.78.0.1:8650/ | wc -l
}
echo "first visit: $(visit)"
echo "second visit: $(visit)"
fofoca site sleep b:u:ana:1 >&2
echo "after a sleep: $(visit)"
fofoca site restart b:u:ana:1 >&2
until test "$(visit)" != 2; do sleep 0.2; done
echo "after a restart: $(visit)"
for node in n1 n2; do
    fofoca run --image busybox --cpu 0.1 --constraint "node=$node" --volume homes/ana/home:/site:ro -- wc -l /site/index.html
done
fofoca site rm b:u:ana:1 >&2
fofoca site ls --json

# Output:
# = first visit: 1
# = second visit: 1
# = after a sleep: 2
# = after a restart: 3
# = 3 /site/index.html
# = 3 /site/index.html
# = []
