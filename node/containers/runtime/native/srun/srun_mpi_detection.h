/* Finds out from a step's files whether it uses MPI. mpi_detection.py does so for scripts and all other steps. */

#ifndef FOFOCA_SRUN_MPI_DETECTION_H
#define FOFOCA_SRUN_MPI_DETECTION_H

/* DYNAMIC_MPI means that the program calls a function that only the library's launcher supports. */
enum mpi_use { NO_MPI, STATIC_MPI, DYNAMIC_MPI };

/* Return how a program uses MPI. A name without a slash is searched in PATH. */
enum mpi_use links_mpi(const char *name);

/* Return whether one of a command's first words is a program with DYNAMIC_MPI, or a script. */
int may_wrap_dynamic_mpi(char **words);

/* Return whether a variable requests the library's launcher, or is a setting that only the launcher reads. */
int may_prefer_launcher(void);

#endif
