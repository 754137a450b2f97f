# Change, delete and create files in a copy, in a job that fails.
echo old >changed
echo old >deleted
echo 'echo ran' >tool
chmod +x tool
ln -s changed link
fofoca run --image busybox --cpu 0.25 --sync -- sh -c '
    sh tool; test -x tool && readlink link
    echo new >changed; rm deleted; mkdir made; echo true >made/script; chmod +x made/script; exit 3' || echo "run: $?"
stat -c '%A %n' changed tool made/script
cat changed
cat deleted || cat fofoca-*-old/deleted | sed 's/^/moved: /'

# Changed in 0.11: A file that the job had deleted stayed in the directory.
# Files differ: The deleted file moves to another directory.
# Output:
# = ran
# = changed
# = run: 3
# = -rw-r--r-- changed
# = -rwxr-xr-x tool
# = -rwxr-xr-x made/script
# = new
# - old
# + moved: old
