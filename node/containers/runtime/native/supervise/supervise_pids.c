#include "supervise_pids.h"

#include <errno.h>
#include <fcntl.h>
#include <sched.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/random.h>
#include <sys/wait.h>
#include <unistd.h>

#include "supervise_files.h"
#include "supervise_state.h"

enum {
    LOWEST_PID = 300,   /* the kernel continues there when the counter wraps */
    RANGES = 1024,      /* a full range is this fraction of all IDs */
    TRIES_PER_SIZE = 8, /* a node with many tasks gives out smaller ranges */
    LOW_PID_MAX = 32768,
    LOW_RANGE_SIZE = 128,
    LOW_RANGES = (LOW_PID_MAX - LOWEST_PID) / LOW_RANGE_SIZE - 1,
};

int first_pid;

static int reserved_count, pid_file = -1;

static int lock_bytes(int command, short kind, int first, int count) {
    struct flock bytes = {.l_type = kind, .l_whence = SEEK_SET, .l_start = first, .l_len = count};
    return fcntl(pid_file, command, &bytes) == 0;
}

static uint32_t greatest_divisor(uint32_t first, uint32_t second) {
    return second ? greatest_divisor(second, first % second) : first;
}

/* Return a step that visits all `count` positions before it repeats one. The golden ratio keeps them farthest apart. */
static uint32_t stride_for(uint32_t count) {
    uint32_t stride = count * 0.6180339887;
    while (greatest_divisor(count, stride) != 1) {
        stride++;
    }
    return stride;
}

/* Lock the next free range below LOW_PID_MAX, if there is one, and return its number. */
static uint32_t lock_low_range(uint32_t number) {
    uint32_t stride = stride_for(LOW_RANGES);
    for (int tries = 0; !first_pid && tries < LOW_RANGES; tries++) {
        number = (number % LOW_RANGES + stride) % LOW_RANGES;
        int first = LOWEST_PID + number * LOW_RANGE_SIZE + config.node_number;
        if (lock_bytes(F_SETLK, F_WRLCK, first, LOW_RANGE_SIZE)) {
            first_pid = first;
            reserved_count = 0; /* only its first ID differs from those of other nodes, so tasks do not share it */
        }
    }
    return number;
}

/* Lock the next free range after `position`, and return its position. */
static uint32_t lock_next_range(uint32_t position) {
    int range_size = config.pid_max / RANGES + 1;
    uint32_t positions = config.pid_max - LOWEST_PID - range_size, stride = stride_for(positions);
    for (int tries = 0; !first_pid && tries < RANGES; tries++) {
        position = (position % positions + stride) % positions;
        reserved_count = range_size;
        if (lock_bytes(F_SETLK, F_WRLCK, LOWEST_PID + position, range_size)) {
            first_pid = LOWEST_PID + position;
        } else if (tries % TRIES_PER_SIZE == TRIES_PER_SIZE - 1) {
            range_size = (range_size + 1) / 2;
        }
    }
    return position;
}

void reserve_pids(void) {
    uint32_t position = 0;
    first_pid = 0;
    if (config.pid_max < 2 * LOWEST_PID) {
        return;
    }
    if (pid_file < 0) {
        pid_file = open(config.pid_file, O_RDWR | O_CREAT | O_NOFOLLOW | O_CLOEXEC, 0600);
    }
    lock_bytes(F_SETLK, F_UNLCK, 0, 0);
    /* The first bytes hold the position of the node's latest range. */
    if (!lock_bytes(F_SETLKW, F_WRLCK, 0, sizeof position)) {
        return;
    }
    if (pread(pid_file, &position, sizeof position, 0) != sizeof position &&
        getrandom(&position, sizeof position, GRND_NONBLOCK) < 0) {
        position = now_ms(CLOCK_REALTIME);
    }
    if (config.node_number > 0 && config.node_number < LOW_RANGE_SIZE && config.pid_max >= LOW_PID_MAX) {
        position = lock_low_range(position);
    }
    position = lock_next_range(position);
    if (pwrite(pid_file, &position, sizeof position, 0) < 0) { /* the disk is full, so the next range is random too */
    }
    lock_bytes(F_SETLK, F_UNLCK, 0, sizeof position);
}

static int enter_namespace_of(int pid) {
    char path[64];
    snprintf(path, sizeof path, "/proc/%d/ns/pid", pid);
    int namespace = open(path, O_RDONLY | O_CLOEXEC);
    int has_entered = namespace >= 0 && setns(namespace, CLONE_NEWPID) == 0;
    if (namespace >= 0) {
        close(namespace);
    }
    return has_entered;
}

/* Only a privileged process inside the namespace can move its counter. A sandbox has none, so a child visits it. */
static void move_counter(void) {
    static char last_pid[16];
    snprintf(last_pid, sizeof last_pid, "%d", first_pid - 1);
    if (!enter_namespace_of(config.guest)) {
        return;
    }
    pid_t visitor = vfork();
    if (visitor == 0) {
        _exit(!write_text("/proc/sys/kernel", "ns_last_pid", last_pid));
    }
    if (!enter_namespace_of(getpid())) {
        fail("cannot leave the container's PID namespace: %s", strerror(errno));
    }
    if (visitor > 0) {
        waitpid(visitor, NULL, 0);
    }
}

void move_guest_pids(int last_pid) {
    /* Short tasks of a worker share a range, which saves a process for each. */
    if (first_pid && last_pid >= first_pid && last_pid < first_pid + reserved_count / 2) {
        return;
    }
    reserve_pids();
    if (first_pid) {
        move_counter();
    }
}
