# Collect the results of an array step in a workflow that runs in copies.
cat >flow.toml <<'FLOW'
[defaults]
cpu = 0.25

[jobs.train]
array = "1-2"
command = "echo 1 > $FOFOCA_TASK_INDEX.score"

[jobs.count]
needs = ["train"]
command = "find . -name '*.score' | wc -l > count"
FLOW
fofoca submit --sync --wait --file flow.toml >&2
cat 1.score count

# Files differ: The second copies of the results returned too.
# Changed in 0.11: A step received each result of an array twice.
# Output:
# = 1
# - 4
# + 2
