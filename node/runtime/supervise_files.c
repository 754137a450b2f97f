/* Part of supervise.c: helpers for small files, and the parser for the settings file. */

static int read_text(const char *directory, const char *name, char *text, int size) {
    char path[2 * TEXT_MAX];
    snprintf(path, sizeof path, "%s%s%s", directory, *directory ? "/" : "", name);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    int count = fd < 0 ? -1 : (int)read(fd, text, size - 1);
    if (fd >= 0) close(fd);
    text[count > 0 ? count : 0] = 0;
    return count;
}

static int write_text(const char *directory, const char *name, const char *text) {
    char path[2 * TEXT_MAX];
    snprintf(path, sizeof path, "%s/%s", directory, name);
    int fd = open(path, O_WRONLY | O_CLOEXEC);
    int done = fd >= 0 && write(fd, text, strlen(text)) >= 0;
    if (fd >= 0) close(fd);
    return done;
}

static int64 read_number(const char *directory, const char *name, const char *key) {
    char text[2048], *at = text;
    if (read_text(directory, name, text, sizeof text) < 0) return -1;
    if (*key && !(at = strstr(text, key))) return -1;
    return strtoll(at + strlen(key), NULL, 10);
}

/* Write a file atomically: overwrite the file `hidden` in place, then rename it to `name`. */
static void record(const char *hidden, const char *name, const char *text) {
    int fd = open(hidden, O_WRONLY | O_CREAT | O_CLOEXEC, 0600), length = strlen(text);
    int whole = fd >= 0 && write(fd, text, length) == length && ftruncate(fd, length) == 0;
    if (fd >= 0) close(fd);
    if (whole && rename(hidden, name) < 0) { /* the agent tolerates a missing file */ }
}

static void record_supervisor(void) {
    char text[256], boot[64] = "";
    read_text("", "/proc/sys/kernel/random/boot_id", boot, sizeof boot);
    snprintf(text, sizeof text, "pid %d\nboot %s", getpid(), boot);
    record(".supervisor", "supervisor", text);
}

static void record_running(void) {
    char text[128];
    snprintf(text, sizeof text, "started_unix_ms %lld\nchild %d\nformer_cpu_ns %lld\n", self.started_unix_ms, self.child, self.former_cpu_ns);
    record(".running", "running", text);
}

static void take_order(const char *key, const char *value) {
    static const struct { const char *key; int64 *number; char *text; } table[] = {
        {"start_timeout_ms", &orders.start_timeout_ms, 0}, {"time_limit_ms", &orders.time_limit_ms, 0},
        {"grace_ms", &orders.grace_ms, 0}, {"log_bytes", &orders.log_bytes, 0}, {"owner", &orders.owner, 0},
        {"stop_signal", &orders.stop_signal, 0}, {"warn_signal", &orders.warn_signal, 0},
        {"warn_ms", &orders.warn_ms, 0}, {"warn_whom", &orders.warn_whom, 0},
        {"writer", &orders.writer, 0}, {"native", &orders.native, 0}, {"guest", &orders.guest, 0}, {"first", &orders.first, 0},
        {"terminal", &orders.terminal, 0}, {"stdin_open", &orders.stdin_open, 0},
        {"steps", 0, orders.steps}, {"label", 0, orders.label}, {"label_fd", &orders.label_fd, 0},
        {"memory", 0, orders.memory}, {"cpu", 0, orders.cpu}, {"join", 0, orders.join}, {"workdir", 0, orders.workdir},
        {"task_bytes", &orders.task_bytes, 0}, {"until_ms", &orders.until_ms, 0}, {"lasting_ms", &orders.lasting_ms, 0},
        {"containers", 0, orders.containers}, {"within", 0, orders.within},
        {"library", 0, orders.library}, {"monitor", 0, orders.monitor}, {"home", 0, orders.home},
    };
    if (!strcmp(key, "limit") && orders.limit_count < LIMITS_MAX)
        snprintf(orders.limits[orders.limit_count++], TEXT_MAX, "%s", value);
    if (!strcmp(key, "groups")) orders.group_count = take_groups(value, orders.groups);
    if (!strcmp(key, "kind")) orders.lxc = !strcmp(value, "lxc");
    if (!strcmp(key, "cgroup") && orders.cgroup_count < CGROUPS_MAX)
        snprintf(orders.cgroups[orders.cgroup_count++], TEXT_MAX, "%s", value);
    for (size_t i = 0; i < sizeof table / sizeof *table; i++) {
        if (strcmp(key, table[i].key)) continue;
        if (table[i].number) *table[i].number = strtoll(value, NULL, 10);
        else snprintf(table[i].text, TEXT_MAX, "%s", value);
    }
}

static void read_orders(const char *file) {
    char *rest = NULL;
    if (read_text("", file, buffer, sizeof buffer) < 0) fail("cannot read its orders: %s", strerror(errno));
    for (char *line = strtok_r(buffer, "\n", &rest); line; line = strtok_r(NULL, "\n", &rest)) {
        char *space = strchr(line, ' ');
        if (space) *space = 0, take_order(line, space + 1);
    }
}
