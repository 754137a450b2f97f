# Read the job history by column positions.
id=$(fofoca submit --name exported --cpu 0.5 --memory 64M --time 5m --retries 1 -- sh -c 'sleep 1; test $FOFOCA_ATTEMPT = 2')
fofoca job wait "$id" >&2
fofoca job history >.history.csv
head -1 .history.csv | cut -d, -f1-30 | tr , '\n' | xargs -n 10
grep "^$id," .history.csv | cut -d, -f2,3,6-8,10,11,16-20,25-28

# Output:
# = job index name owner account kind batch state node attempt
# = exit_code submit_unix_s start_unix_s end_unix_s run_s limit_s processors cpu_milli memory_bytes gang
# = cpu_used_s memory_peak_bytes ran partition nodes gpus job_memory_bytes job_gpus qos held_s
# = 0,exported,batch,1,succeeded,2,0,300.0,1,500,67108864,0,1,0,67108864,0
