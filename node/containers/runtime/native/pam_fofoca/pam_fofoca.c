/* A PAM module for sshd that admits only users with a job on this node, and moves their sessions into that job.
 *
 * The agent makes both decisions (node/agent/ssh_logins.py) and moves this process into the job's cgroups. Only a
 * process itself can enter namespaces, which is why this is a module and not a program for pam_exec.
 *
 * The request is "check UID HOST" or "join UID HOST". The response is one byte, which can carry a pidfd of the job's
 * first process, and then "yes JOB" or "no REASON". */

#include <errno.h>
#include <pwd.h>
#include <sched.h>
#include <stdio.h>
#include <string.h>
#include <sys/time.h>
#include <unistd.h>

#include "sockets.h"

/* The part of Linux-PAM's stable ABI that is used here, so that a build needs no PAM headers. */
typedef struct pam_handle pam_handle_t;

enum { PAM_SUCCESS = 0, PAM_PERM_DENIED = 6, PAM_USER_UNKNOWN = 10, PAM_IGNORE = 25 };

enum { PAM_USER = 2, PAM_RHOST = 4, PAM_ERROR_MSG = 3 };

int pam_get_item(const pam_handle_t *handle, int type, const void **item);
int pam_putenv(pam_handle_t *handle, const char *assignment);
int pam_prompt(pam_handle_t *handle, int style, char **response, const char *format, ...);
struct passwd *pam_modutil_getpwnam(pam_handle_t *handle, const char *name);

#define EXPORTED __attribute__((visibility("default")))
EXPORTED int pam_sm_acct_mgmt(pam_handle_t *handle, int flags, int count, const char **arguments);
EXPORTED int pam_sm_open_session(pam_handle_t *handle, int flags, int count, const char **arguments);
EXPORTED int pam_sm_close_session(pam_handle_t *handle, int flags, int count, const char **arguments);

enum { TEXT_MAX = 512, TIMEOUT_S = 20 };

enum { NAMESPACES = CLONE_NEWNS | CLONE_NEWPID | CLONE_NEWIPC | CLONE_NEWUTS | CLONE_NEWNET | CLONE_NEWCGROUP };

static int deny(pam_handle_t *handle, const char *reason, const char *detail) {
    pam_prompt(handle, PAM_ERROR_MSG, NULL, "Access denied by Fofoca: %s%s", reason, detail);
    return PAM_PERM_DENIED;
}

/* Send a request, and store the response's text and its descriptor. Return whether the agent responded. */
static int call_agent(const char *path, const char *request, char *response, int *process) {
    struct timeval timeout = {.tv_sec = TIMEOUT_S};
    ssize_t size = 0, count = 1;
    int link = open_socket(path, connect);
    if (link < 0) {
        return 0;
    }
    setsockopt(link, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
    if (send(link, request, strlen(request), MSG_NOSIGNAL) > 0 && shutdown(link, SHUT_WR) == 0 &&
        !receive_fds(link, process, 1, 0)) {
        while (size < TEXT_MAX - 1 && (count = read(link, response + size, TEXT_MAX - 1 - size)) > 0) {
            size += count;
        }
    }
    close(link);
    response[size] = 0;
    return size > 3 && count >= 0;
}

static int apply(pam_handle_t *handle, const char *response, int process) {
    char assignment[2 * TEXT_MAX];
    if (strncmp(response, "yes ", 4)) {
        return deny(handle, response + 3, "");
    }
    if (process >= 0 && setns(process, NAMESPACES) < 0) {
        return deny(handle, "cannot enter your job: ", strerror(errno));
    }
    snprintf(assignment, sizeof assignment, "SLURM_JOB_ID=%s", response + 4);
    pam_putenv(handle, assignment);
    return PAM_SUCCESS;
}

static int decide(pam_handle_t *handle, const char *verb, int count, const char **arguments) {
    const char *path = "/run/fofoca/ssh.sock";
    const void *name = NULL, *host = NULL;
    char request[TEXT_MAX], response[TEXT_MAX];
    int process = -1;
    pam_get_item(handle, PAM_USER, &name);
    pam_get_item(handle, PAM_RHOST, &host);
    struct passwd *account = name ? pam_modutil_getpwnam(handle, name) : NULL;
    if (!account || !account->pw_uid) {
        return account ? PAM_IGNORE : PAM_USER_UNKNOWN;
    }
    for (int each = 0; each < count; each++) {
        if (strncmp(arguments[each], "socket=", 7)) {
            return deny(handle, "pam_fofoca.so has the unknown option ", arguments[each]);
        }
        path = arguments[each] + 7;
    }
    snprintf(request, sizeof request, "%s %u %s", verb, account->pw_uid, host ? (const char *)host : "");
    int result = call_agent(path, request, response, &process)
                     ? apply(handle, response, process)
                     : deny(handle, "this node's agent does not respond. Try again later.", "");
    if (process >= 0) {
        close(process);
    }
    return result;
}

int pam_sm_acct_mgmt(pam_handle_t *handle, int flags, int count, const char **arguments) {
    (void)flags;
    return decide(handle, "check", count, arguments);
}

int pam_sm_open_session(pam_handle_t *handle, int flags, int count, const char **arguments) {
    (void)flags;
    return decide(handle, "join", count, arguments);
}

int pam_sm_close_session(pam_handle_t *handle, int flags, int count, const char **arguments) {
    (void)handle, (void)flags, (void)count, (void)arguments;
    return PAM_SUCCESS;
}
