# Build in a copy, edit the source, and build again.
mkdir .project
cd .project
printf 'target: source\n\t@cp source target\n' >Makefile
echo first >source
fofoca run --cpu 0.25 --sync -- make -s
cat target
touch -d '1 hour ago' target
echo second >source
fofoca run --cpu 0.25 --sync -- make -s
cat target

# Changed in 0.10: The copy lacked modification times, so make left a stale target.
# Output:
# = first
# - first
# + second
