/* Preserves the output files of a job's earlier runs. node/slurm/commands/output_files.py does the same for a step on
 * several nodes. */

#ifndef FOFOCA_KEPT_OUTPUT_H
#define FOFOCA_KEPT_OUTPUT_H

/* In a rerun, add FOFOCA_KEPT_OUTPUT_SUFFIX to the name of an existing regular file. `path` is relative to `directory`.
 * The suffix is unique to the rerun, so a file is renamed only once, even if tasks share it or restart.
 *
 * Return whether the caller may truncate `path`. Otherwise it still has the earlier output, and the caller must append.
 * Call this only as the job's user. */
int keep_earlier_output(int directory, const char *path);

#endif
