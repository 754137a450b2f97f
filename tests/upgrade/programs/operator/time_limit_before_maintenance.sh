# Submit scripts and maps with time limits, four hours before a maintenance.
fofoca lab up --nodes 1 >&2
fofoca node reserve maintenance --nodes n1 --start "$(date -d '4 hours' +%FT%H:%M)" --for 8h --user admin >&2
as_user sbatch -J long -t 5:00:00 --mem=64M -o /dev/null --wrap 'echo long >>order' >&2
as_user sbatch -W -t 10 --mem=64M -o /dev/null --wrap 'echo short >>order' >&2
as_user squeue -h -n long -o '%j %T'
cat order
as_user python -u -c '
import fofoca
with fofoca.Executor(time="10m", parallelism=2, cpu=0.25, memory="128M") as pool:
    print("short map:", sum(pool.map(abs, range(4))))
    results = pool.map(abs, range(200))
    limit_s = results.job.status().raw["asked"]["time_limit_s"]
    print("long map:", sum(results) if limit_s < 3 * 3600 else "requests more time than remains")
    results.close()
'

# Changed in 0.10: The job requested the sum of all calls' limits, so instant calls waited for the end of the
# maintenance, which they did not in 0.8.
# Output:
# = long PENDING
# = short
# = short map: 6
# - long map: requests more time than remains
# + long map: 19900
