/* Preserves the output files of a job's earlier runs. fofoca_cli/slurm/commands/output_files.py does the same for a
 * step on several nodes. */

#ifndef FOFOCA_KEPT_OUTPUT_H
#define FOFOCA_KEPT_OUTPUT_H

/* Open an output file like openat(). `flags` must include O_APPEND. Call this only as the job's user.
 *
 * In a rerun, O_TRUNC instead adds FOFOCA_KEPT_OUTPUT_SUFFIX to the name of a file with another run's output, and a
 * number if that name exists. If the file cannot be renamed, the rerun appends to it.
 *
 * A rerun marks its own files with an extended attribute, which any other job removes when it opens them. The rerun's
 * tasks append to such a file, and only its steps truncate it. Without extended attributes, nothing is truncated. */
int open_output_file(int directory, const char *path, int flags, int is_step);

#endif
