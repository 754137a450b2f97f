# Retry a gang in which only rank 0 saves the model.
script='test "$FOFOCA_ATTEMPT" = 2 && { echo "rank $RANK resumes from $(cat model.pt || echo nothing)"; exit; }
test "$RANK" = 0 && { echo 100 >model.pt; exit 1; }
sleep 600'
id=$(fofoca submit --image busybox --nodes 2 --cpu 0.1 --retries 1 --resume --artifact '*.pt' -- sh -c "$script")
fofoca job wait "$id" >&2
fofoca logs "$id" --task 0 2>&1 | grep resumes
fofoca logs "$id" --task 1 2>&1 | grep resumes

# Changed in 0.10: The ranks continued with different models, so the result of the training was wrong.
# Output:
# = rank 0 resumes from 100
# - rank 1 resumes from nothing
# + rank 1 resumes from 100
