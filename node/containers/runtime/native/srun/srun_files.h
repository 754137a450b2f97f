/* Opens the files that --input, --output and --error name. */

#ifndef FOFOCA_SRUN_FILES_H
#define FOFOCA_SRUN_FILES_H

#include "srun_tasks.h"

/* Set the task's `from` and `to`. Exit if a file cannot be opened. */
void open_task_files(struct task *task);

#endif
