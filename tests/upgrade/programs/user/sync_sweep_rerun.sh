# Run a sweep in copies of the directory, fix an input, and repeat the failed row.
printf 'name,count\na,1\nb b,2\nc,3\n' >grid.csv
echo 'test -e "in/$1" && mkdir -p out && seq "$2" >"out/$1" && echo "$1" >>"$CALLS"' >work.sh
mkdir in
touch in/a in/c
id=$(fofoca submit --sync --cpu 0.25 --env "CALLS=$HOME/sweep-calls" --each-row grid.csv -- sh work.sh '{name}' '{count}')
fofoca job wait "$id" >&2 || echo "wait: $?"
fofoca job download "$id" >&2 || echo "download: $?"
ls out
touch 'in/b b'
fofoca job rerun "$id" --failed --wait >&2
grep -c . out/*
sort "$HOME/sweep-calls"

# Changed in 0.11: The download succeeded, although the results of a task were missing.
# Output:
# = wait: 1
# + download: 74
# = a
# = c
# = out/a:1
# = out/b b:2
# = out/c:3
# = a
# = b b
# = c
