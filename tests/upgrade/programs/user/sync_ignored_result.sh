# Append to a result that Git ignores, in two jobs.
mkdir .project
cd .project
git init -q .
echo results/ >.gitignore
for run in first second; do
    fofoca run --image busybox --cpu 0.25 --sync -- sh -c "mkdir -p results; echo $run >>results/all"
    echo "after the $run job, the directory has:" $(cat $(find . -name all) | sort -u)
done

# Changed in 0.10: The second job destroyed the first job's result.
# Output:
# = after the first job, the directory has: first
# - after the second job, the directory has: second
# + after the second job, the directory has: first second
