#include "supervise_notices.h"

#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "supervise_output.h"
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

static void write_slurm_oom_notice(long long kills) {
    char text[2 * TEXT_MAX], job[32];
    snprintf(text, sizeof text,
             "slurmstepd: error: Detected %lld oom_kill event%s in StepId=%s.batch. "
             "Some of the step tasks have been OOM Killed.\n",
             kills, kills == 1 ? "" : "s", sscanf(config.label, "JOB %31s", job) == 1 ? job : "");
    write_notice(text);
}

void write_agent_notice(const char *text) {
    if (config.label[0]) {
        write_notice(text);
    } else if (!self.err.paused) {
        store_output(&self.err, text, strlen(text));
    }
}

void report_kills(long long kills) {
    static const char text[] = "fofoca: out of memory: the kernel has killed a process of this task\n";
    if (kills <= self.reported_kills) {
        return;
    }
    self.reported_kills = kills;
    if (config.label[0]) {
        write_slurm_oom_notice(kills);
    } else {
        write_agent_notice(text);
    }
}

void close_notices(long long kills) {
    if (config.label[0]) {
        report_kills(kills);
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
