#include "supervise_notices.h"

#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "supervise_state.h"

void open_notices(void) {
    char path[64];
    if (!config.label[0] || config.guest) {
        return;
    }
    snprintf(path, sizeof path, "/proc/%d/fd/%lld", self.child, config.label_fd);
    self.notes = open(path, O_WRONLY | O_NONBLOCK | O_CLOEXEC);
}

/* Write a notice to the job's output. Notices use Slurm's wording, because users search for it. */
static void write_notice(const char *text) {
    if (self.notes >= 0 && write(self.notes, text, strlen(text)) < 0) { /* the pipe is full: drop the notice */
    }
}

void write_oom_notice(long long kills) {
    char text[2 * TEXT_MAX], job[32];
    snprintf(text, sizeof text,
             "slurmstepd: error: Detected %lld oom_kill event%s in StepId=%s.batch. "
             "Some of the step tasks have been OOM Killed.\n",
             kills, kills == 1 ? "" : "s", sscanf(config.label, "JOB %31s", job) == 1 ? job : "");
    if (kills > 0) {
        write_notice(text);
    }
    if (self.notes >= 0) {
        close(self.notes);
        self.notes = -1;
    }
}

void write_stop_notice(void) {
    char when[32], text[2 * TEXT_MAX];
    time_t now = time(NULL);
    if (!config.label[0]) {
        return;
    }
    strftime(when, sizeof when, "%Y-%m-%dT%H:%M:%S", localtime(&now));
    snprintf(text, sizeof text, "slurmstepd: error: *** %s CANCELLED AT %s%s ***\n", config.label, when,
             self.timed_out ? " DUE TO TIME LIMIT" : "");
    write_notice(text);
}
