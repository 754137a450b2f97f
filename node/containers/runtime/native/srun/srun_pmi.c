#include "srun_pmi.h"

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#include "sockets.h"
#include "srun_support.h"

#define SERVER "fofoca-pmi"

/* Shell scripts use the descriptors below 10 for their own redirections. */
enum { USAGE_ERROR = 2, PMI_FD_MIN = 10 };

int pmi_control = -1;

/* The environment is empty, so that a user's modules cannot replace the server's libraries. */
__attribute__((noreturn)) static void exec_server(char *mode, char *first_rank) {
    char *words[] = {SERVER, mode, first_rank, getenv("TMPDIR"), NULL}, *no_variables[] = {NULL};
    execve(sibling_program(SERVER), words, no_variables);
    _exit(127);
}

int can_serve_pmi(void) {
    int status;
    pid_t pid = fork();
    if (!pid) {
        close(STDERR_FILENO); /* the loader would report a missing library */
        exec_server(NULL, NULL);
    }
    return pid > 0 && waitpid(pid, &status, 0) == pid && WIFEXITED(status) && WEXITSTATUS(status) == USAGE_ERROR;
}

void start_pmi_server(const char *description, int first_rank) {
    int ends[2], input = syscall(SYS_memfd_create, "step", 0);
    if (dprintf(input, "%s", description) < 0 || socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, ends) < 0) {
        fail("cannot start the PMI server");
    }
    pid_t pid = fork();
    if (!pid) {
        /* The server is no child of srun, whose children count as tasks in the step's usage. */
        if (fork()) {
            _exit(0);
        }
        char rank[16];
        snprintf(rank, sizeof rank, "%d", first_rank);
        setsid();
        lseek(input, 0, SEEK_SET);
        dup2(input, STDIN_FILENO);
        dup2(ends[1], STDOUT_FILENO);
        syscall(SYS_close_range, 3, ~0U, 0);
        exec_server("--serve", rank);
    }
    if (pid > 0) {
        waitpid(pid, NULL, 0);
    }
    close(input);
    close(ends[1]);
    pmi_control = ends[0];
}

int connect_task_to_pmi(int local) {
    int ends[2];
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends) == 0 &&
        write(ends[0], &local, sizeof local) == sizeof local && send_fds(pmi_control, 1, &ends[1])) {
        close(ends[1]);
        FILE *variables = fdopen(ends[0], "r");
        char *variable = NULL;
        for (size_t size = 0; variables && getdelim(&variable, &size, 0, variables) > 0; variable = NULL, size = 0) {
            if (!*variable) {
                int inherited = fcntl(ends[0], F_DUPFD, PMI_FD_MIN);
                set_number("PMI_FD", inherited);
                setenv("MPIR_CVAR_PMI_VERSION", "1", 0); /* MPICH 5 aborts if it has to choose a protocol */
                return inherited;
            }
            putenv(variable);
        }
    }
    /* Without the server, each task of an MPI program would run alone, as rank 0 of 1. */
    print_message("error: cannot connect the task to the PMI server. If it does not use MPI, pass --mpi=none");
    _exit(1);
}

void report_exit_to_pmi(int local, int code) {
    if (pmi_control >= 0) {
        send(pmi_control, &(struct task_exit){local, code}, sizeof(struct task_exit), MSG_NOSIGNAL);
    }
}

int receive_mpi_failure(struct mpi_failure *failure) {
    ssize_t length = pmi_control < 0 ? -1 : recv(pmi_control, failure, sizeof *failure, MSG_DONTWAIT);
    if (!length) {
        close_file(&pmi_control);
    }
    return length > 0;
}

void stop_pmi_server(void) {
    if (pmi_control >= 0) {
        shutdown(pmi_control, SHUT_WR);
    }
}
