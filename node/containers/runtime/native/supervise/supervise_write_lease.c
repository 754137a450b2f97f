#include "supervise_write_lease.h"

#include <signal.h>
#include <unistd.h>

#include "supervise_files.h"
#include "supervise_inside.h"
#include "supervise_state.h"

/* The agent can shorten a lease to 30 s without a signal, so even a long one is read again before then. */
enum { VALID_POLL_MS = 10000, EXPIRED_POLL_MS = 250, START_POLL_US = 1000 };

int may_write(long long now) {
    if (!config.write_lease[0]) {
        return 1;
    }
    long long expiry = read_number("", config.write_lease, "");
    if (expiry <= now) {
        self.write_check_at = now + EXPIRED_POLL_MS;
        return 0;
    }
    self.write_check_at = expiry < now + VALID_POLL_MS ? expiry : now + VALID_POLL_MS;
    return 1;
}

int await_write_lease(long long until) {
    for (long long now; !may_write(now = now_ms(CLOCK_BOOTTIME)); usleep(START_POLL_US)) {
        if (now >= until) {
            return 0;
        }
    }
    return 1;
}

/* The agent freezes the parent group, so neither can undo the other's freeze. */
static void set_paused(int is_paused) {
    int has_freezer = 0;
    for (int i = 0; i < config.cgroup_count; i++) {
        has_freezer |= write_text(config.cgroups[i], "payload/lxc/freezer.state", is_paused ? "FROZEN" : "THAWED") ||
                       write_text(config.cgroups[i], "payload/lxc/cgroup.freeze", is_paused ? "1" : "0");
    }
    if (!has_freezer) {
        send_signal(is_paused ? SIGSTOP : SIGCONT, ALL);
    }
}

void end_pause(void) {
    if (self.paused_at) {
        set_paused(0);
        self.paused_at = 0;
    }
}

void follow_write_lease(long long now) {
    int is_valid = may_write(now);
    if (!is_valid && !self.paused_at) {
        set_paused(1);
        self.paused_at = now;
    } else if (is_valid && self.paused_at) {
        long long pause_ms = now - self.paused_at;
        self.paused_ms += pause_ms;
        self.limit_at += self.limit_at ? pause_ms : 0;
        self.warn_at += self.warn_at ? pause_ms : 0;
        end_pause();
    }
}
