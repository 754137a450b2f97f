#include "supervise_memory.h"

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

#include "supervise_files.h"
#include "supervise_notices.h"
#include "supervise_range.h"
#include "supervise_state.h"
#include "supervise_usage.h"

enum {
    FAST_MS = 100,   /* the sampling interval while the usage changes */
    SLOW_MS = 2000,  /* the interval while it is steady */
    IDLE_MS = 10000, /* the interval after the task has used no CPU for about two minutes */
    IDLE_STEP_MS = 400,
    NOISE_BYTES = 2 << 20,
    CACHED_PEAK_BYTES = 16 << 20, /* the cache in the kernel's peak that justifies a reset */
    STAT_BYTES = 8192,
};

static long long read_either(const char *v2_file, const char *v1_file) {
    long long value = read_number(config.memory, v2_file, "");
    return value >= 0 ? value : read_number(config.memory, v1_file, "");
}

static long long read_charged(void) {
    return read_either("memory.current", "memory.usage_in_bytes");
}

/* Return the kernel's peak, or -1 on cgroup v2 before Linux 5.19. */
static long long read_kernel_peak(void) {
    char text[32] = "";
    if (self.peak >= 0 && pread(self.peak, text, sizeof text - 1, 0) > 0) {
        return strtoll(text, NULL, 10);
    }
    return read_either("memory.peak", "memory.max_usage_in_bytes");
}

static void close_kernel_peak(void) {
    if (self.peak >= 0) {
        close(self.peak);
        self.peak = -1;
    }
}

/* Lower the kernel's peak to the current usage. Cgroup v2 supports this since Linux 6.12, per file descriptor. */
static void reset_kernel_peak(void) {
    char path[2 * TEXT_MAX];
    if (self.peak < 0 && !write_text(config.memory, "memory.max_usage_in_bytes", "0")) {
        snprintf(path, sizeof path, "%s/memory.peak", config.memory);
        self.peak = open(path, O_RDWR | O_CLOEXEC);
    }
    if (self.peak >= 0 && write(self.peak, "0", 1) < 0) {
        close_kernel_peak();
    }
    self.memory.kernel_peak = read_kernel_peak();
}

static long long field(const char *stat, const char *key) {
    const char *at = strstr(stat, key);
    return at ? strtoll(at + strlen(key), NULL, 10) : 0;
}

/* Update the charged and the cached bytes. Return whether the cgroup could be read. */
static int read_usage(void) {
    char stat[STAT_BYTES];
    long long charged = config.memory[0] ? read_charged() : -1;
    long long cached = 0, mapped = 0, used = charged;
    if (charged > NOISE_BYTES) { /* memory.stat is slow, and most short tasks are smaller */
        if (read_text(config.memory, "memory.stat", stat, sizeof stat) <= 0) {
            return 0;
        }
        if (strstr(stat, "\ntotal_active_file ")) {
            cached = field(stat, "\ntotal_inactive_file ") + field(stat, "\ntotal_active_file ");
            mapped = field(stat, "\ntotal_mapped_file ");
            used = field(stat, "\ntotal_rss ") + field(stat, "\ntotal_shmem ");
            used += read_number(config.memory, "memory.kmem.usage_in_bytes", "");
            used += field(stat, "\ntotal_unevictable ");
        } else {
            cached = field(stat, "\ninactive_file ") + field(stat, "\nactive_file ");
            cached += field(stat, "\nslab_reclaimable ");
            mapped = field(stat, "\nfile_mapped ");
            used = field(stat, "\ninactive_anon ") + field(stat, "\nactive_anon ") + field(stat, "\nunevictable ");
            used += field(stat, "\nslab_unreclaimable ") + field(stat, "\npagetables ");
            used += field(stat, "\nkernel_stack ") + field(stat, "\nsock ");
        }
        long long afterwards = read_charged(); /* a file may have been deleted between the reads */
        charged = MIN(charged, afterwards);
    }
    if (charged < 0) {
        return 0;
    }
    /* memory.stat can lag by two seconds. Memory that it does not explain yet may be cache. */
    self.memory.is_stale = charged - cached - used > 2 * NOISE_BYTES + used / 16;
    if (self.memory.is_stale) {
        cached = charged - used;
    }
    self.memory.charged = charged;
    self.memory.cached = MIN(cached, charged);
    self.memory.most_mapped = MAX(self.memory.most_mapped, MIN(mapped, cached));
    return 1;
}

/* Update the task's peak. Return whether the kernel's peak was evaluated, which waits for a consistent sample. */
static int update_peak(int is_last) {
    long long cached_before = self.memory.cached;
    long long kernel_peak = config.memory[0] ? read_kernel_peak() : -1;
    if (!read_usage()) {
        return 0;
    }
    long long highest = self.memory.charged;
    if (self.memory.is_stale && !is_last) {
        self.memory.peak = MAX(self.memory.peak, highest - self.memory.cached - self.memory.base);
        self.memory.cached = cached_before;
        return 0;
    }
    /* If the cache has shrunk, its size at the time of the kernel's peak is unknown. */
    if (kernel_peak > self.memory.kernel_peak && self.memory.cached + NOISE_BYTES >= cached_before) {
        highest = MAX(highest, kernel_peak);
    }
    self.memory.kernel_peak = kernel_peak;
    self.memory.most_charged = MAX(self.memory.most_charged, kernel_peak);
    self.memory.peak = MAX(self.memory.peak, highest - self.memory.cached - self.memory.base);
    return 1;
}

void reset_peak(void) {
    if (read_usage()) {
        self.memory.base = self.memory.charged - self.memory.cached;
        reset_kernel_peak();
    }
}

void start_sampling(long long now) {
    self.memory.interval_ms = FAST_MS;
    self.sample_at = config.memory[0] ? now + FAST_MS : 0;
}

void sample_memory(long long now) {
    struct memory_samples before = self.memory;
    long long kills_before = self.reported_kills;
    self.memory.cpu_ns = read_cpu_ns();
    int has_run = self.memory.cpu_ns < 0 || self.memory.cpu_ns != before.cpu_ns;
    if (has_run) {
        report_kills(count_kills());
    }
    /* A kernel peak that consists of cache would hide later spikes. */
    if ((has_run || before.is_stale) && update_peak(0) &&
        self.memory.kernel_peak > self.memory.peak + CACHED_PEAK_BYTES) {
        reset_kernel_peak();
    }
    if ((self.memory.peak > before.peak || self.reported_kills > kills_before) && !range.active) {
        update_running();
    }
    long long change = llabs(self.memory.charged - before.charged) + llabs(self.memory.cached - before.cached);
    if (change > NOISE_BYTES) {
        self.memory.interval_ms = FAST_MS;
    } else if (has_run) {
        self.memory.interval_ms = MIN(2 * before.interval_ms, SLOW_MS);
    } else {
        self.memory.interval_ms = MIN(before.interval_ms + IDLE_STEP_MS, IDLE_MS);
    }
    self.sample_at = now + self.memory.interval_ms;
}

void sample_before_cleanup(void) {
    update_peak(1);
}

/* Return the peak of the task's largest process. It reveals a spike that displaced cache or fell between samples. */
static long long largest_process(void) {
    long long resident = config.guest ? self.largest_process : self.reaped_peak;
    if (2 * self.memory.most_mapped > resident) {
        return 0; /* it consists mostly of mapped files */
    }
    resident -= self.memory.most_mapped;
    /* The resident size also includes shared libraries that are charged to other cgroups. */
    return self.memory.most_charged ? MIN(resident, self.memory.most_charged) : resident;
}

long long final_peak(int hit_limit) {
    int is_measured = update_peak(1) || self.memory.peak > 0;
    close_kernel_peak();
    if (!is_measured) {
        return -1;
    }
    long long at_least = largest_process();
    if (hit_limit) {
        long long limit = read_either("memory.max", "memory.limit_in_bytes");
        /* The agent may have raised the limit since the kill. */
        at_least = self.memory.most_charged ? MIN(limit, self.memory.most_charged) : limit;
    }
    return MAX(self.memory.peak, at_least);
}
