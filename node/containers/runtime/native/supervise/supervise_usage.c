#include "supervise_usage.h"

#include <stdio.h>
#include <unistd.h>

#include "supervise_files.h"
#include "supervise_memory.h"
#include "supervise_state.h"

long long count_ooms(void) {
    long long more = 0;
    if (self.oom < 0) {
        return self.ooms = config.memory[0] ? read_number(config.memory, "memory.events", "oom ") - self.base_ooms : 0;
    }
    if (read(self.oom, &more, sizeof more) > 0) {
        self.ooms += more;
    }
    if (read(self.oom_above, &more, sizeof more) > 0) {
        self.ooms -= more;
    }
    return self.ooms;
}

long long count_kills(void) {
    char inside[2 * TEXT_MAX];
    if (!config.memory[0]) {
        return 0;
    }
    if (self.oom < 0) {
        return read_number(config.memory, "memory.events", "oom_kill ") - self.base_kills;
    }
    snprintf(inside, sizeof inside, "%s/lxc", config.memory);
    long long above = read_number(config.memory, "memory.oom_control", "oom_kill "),
              below = read_number(inside, "memory.oom_control", "oom_kill ");
    return (above > 0 ? above : 0) + (below > 0 ? below : 0) - self.base_kills;
}

long long read_cpu_ns(void) {
    long long found = read_number(config.cpu, "cpuacct.usage", "");
    return found < 0 && (found = read_number(config.cpu, "cpu.stat", "usage_usec ")) > 0 ? found * 1000 : found;
}

long long read_system_ns(void) {
    long long ticks = read_number(config.cpu, "cpuacct.stat", "system ");
    if (ticks >= 0) {
        return ticks * (1000000000 / sysconf(_SC_CLK_TCK));
    }
    long long microseconds = read_number(config.cpu, "cpu.stat", "system_usec ");
    return microseconds < 0 ? -1 : microseconds * 1000;
}

void reset_counters(void) {
    self.base_system_ns = read_system_ns();
    self.base_cpu_ns = read_cpu_ns();
    self.base_ooms = count_ooms();
    self.base_kills = count_kills();
    self.ooms = 0;
    reset_peak();
}
