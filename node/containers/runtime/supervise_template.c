/* Part of supervise.c: creates a new container for each task of a range from the range's template, and removes it.
 *
 * The container has the same name, directory, cgroups and LXC configuration as one that the agent creates, so a
 * long-running task needs no conversion. node/containers/runtime/lxc/template.py writes the template and documents its
 * files.
 *
 * The worker removes a container's directory last, and only if everything else is gone. If the directory remains, the
 * agent removes the container. */

enum { ENTRIES_MAX = 128, TASK_FILES_MAX = 8, SPARES_MAX = 32, REMOVALS_MAX = 1000, REMOVAL_DEPTH_MAX = 32, NO_REPLACE = 1 };

struct text { int size; char bytes[GUEST_BYTES]; };

static struct {
    struct text orders, config, groups, layer, command, expanded;
    char placeholder[TEXT_MAX];
    struct entry { char kind, *path, *target; unsigned mode, user, group; struct stat written; } entries[ENTRIES_MAX];
    int entry_count, removals_left;
    int directory;                                 /* the current container's directory */
    const char *name, *own_config, *own_files[TASK_FILES_MAX];     /* the current task's fields */
    int own_file_count;
} template;

static void load_text(const char *file, struct text *text) {
    text->size = read_text("", file, text->bytes, sizeof text->bytes);
    if (text->size < 0 || text->size == sizeof text->bytes - 1) text->size = 0, fail("cannot read the template's file %s", file);
}

static void load_template(const char *orders) {
    snprintf(template.placeholder, TEXT_MAX, "%s", config.placeholder);
    load_text(orders, &template.orders), load_text("config", &template.config);
    load_text("groups", &template.groups), load_text("layer", &template.layer);
    memcpy(template.command.bytes, request.texts, template.command.size = request.head.size);
    for (char *at = template.layer.bytes; at < template.layer.bytes + template.layer.size;) {
        struct entry *entry = &template.entries[template.entry_count];
        if (template.entry_count++ == ENTRIES_MAX || sscanf(at, "%c %o %u %u", &entry->kind, &entry->mode, &entry->user, &entry->group) != 4) {
            fail("the template's layer is not valid");
            return;
        }
        entry->path = at + strlen(at) + 1, entry->target = entry->path + strlen(entry->path) + 1;
        at = entry->target + strlen(entry->target) + 1;
    }
}

/* Append to the expanded text, which always ends with a NUL. */
static void append(const char *bytes, int size) {
    struct text *to = &template.expanded;
    if (to->size + size >= (int)sizeof to->bytes) { fail("the container's configuration is too long"); return; }
    memcpy(to->bytes + to->size, bytes, size);
    to->size += size, to->bytes[to->size] = 0;
}

/* Return the text with each placeholder replaced by the container's name. The result is valid until the next call. */
static char *expand(const struct text *text) {
    const char *at = text->bytes, *end = at + text->size, *found;
    int length = strlen(template.placeholder);
    for (template.expanded.size = 0; (found = memmem(at, end - at, template.placeholder, length)); at = found + length)
        append(at, found - at), append(template.name, strlen(template.name));
    append(at, end - at);
    return template.expanded.bytes;
}

/* Remove a directory tree that a task has written to, without following symlinks. Return whether it is gone. A very
 * large or deep tree is left to the agent, so that it does not delay the task's result. */
static int remove_tree(int parent, const char *name, int depth) {
    if (!depth) template.removals_left = REMOVALS_MAX;
    if (depth > REMOVAL_DEPTH_MAX || template.removals_left-- <= 0) return 0;
    if (unlinkat(parent, name, 0) == 0 || errno == ENOENT) return 1;
    int fd = openat(parent, name, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC), empty = 1;
    DIR *directory = fd < 0 ? NULL : fdopendir(fd);
    for (struct dirent *entry; directory && empty && (entry = readdir(directory));)
        if (strcmp(entry->d_name, ".") && strcmp(entry->d_name, "..")) empty = remove_tree(fd, entry->d_name, depth + 1);
    if (directory) closedir(directory);
    else if (fd >= 0) close(fd);
    return unlinkat(parent, name, AT_REMOVEDIR) == 0;
}

/* Overwrite a file in the container's directory in place. directory_pool.py explains why files are not recreated. */
static int overwrite(const char *path, const char *text) {
    int fd = openat(template.directory, path, O_WRONLY | O_CREAT | O_NOFOLLOW | O_CLOEXEC, 0600), size = strlen(text);
    int whole = fd >= 0 && write(fd, text, size) == size && ftruncate(fd, size) == 0;
    if (fd >= 0) close(fd);
    return whole;
}

static const char *spare_path(int number) {
    static char path[2 * TEXT_MAX];
    snprintf(path, sizeof path, "%s/.spare.worker.%d", config.containers, number);
    return path;
}

/* Rename atomically without replacing a directory. Workers claim and return spare directories in this way. */
static int move(const char *from, const char *to) {
    return syscall(SYS_renameat2, AT_FDCWD, from, AT_FDCWD, to, NO_REPLACE) == 0;
}

/* Create the container's directory, from a spare if there is one. Return whether that succeeded. */
static int make_directory(void) {
    int number = 0;
    while (number < SPARES_MAX && !move(spare_path(number), config.workdir)) number++;
    if (number == SPARES_MAX && mkdir(config.workdir, 0711) < 0) return 0;
    template.directory = open(config.workdir, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    return template.directory >= 0 && (mkfifoat(template.directory, "ready", 0600) == 0 || errno == EEXIST);
}

static int write_entry(const struct entry *entry, const char *content) {
    int in = template.directory;
    if (entry->kind == 'd' && mkdirat(in, entry->path, 0700) < 0 && errno != EEXIST) return 0;
    if (entry->kind == 'l' && symlinkat(entry->target, in, entry->path) < 0 && errno != EEXIST) return 0;
    if (entry->kind != 'd' && entry->kind != 'l' && !overwrite(entry->path, content)) return 0;
    return fchownat(in, entry->path, entry->user, entry->group, AT_SYMLINK_NOFOLLOW) == 0
        && (entry->kind == 'l' || fchmodat(in, entry->path, entry->mode, 0) == 0)
        && utimensat(in, entry->path, NULL, AT_SYMLINK_NOFOLLOW) == 0;
}

/* Write the container's writable layer. A spare has a layer only if its last task did not change it. That layer is
 * overwritten if it has the same entries and owners, and is removed otherwise. Return whether that succeeded. */
static int write_layer(void) {
    char shape[TEXT_MAX];
    int next_file = 0;
    read_text(config.workdir, "shape", shape, sizeof shape);
    if (strcmp(shape, config.shape) && !(remove_tree(template.directory, "fs", 0) && overwrite("shape", config.shape))) return 0;
    for (struct entry *entry = template.entries; entry < template.entries + template.entry_count; entry++)
        if (!write_entry(entry, entry->kind == 'f' && next_file < template.own_file_count ? template.own_files[next_file++] : "")) return 0;
    for (struct entry *entry = template.entries; entry < template.entries + template.entry_count; entry++)
        if (fstatat(template.directory, entry->path, &entry->written, AT_SYMLINK_NOFOLLOW) < 0) return 0;
    return 1;
}

/* Return whether the task changed no content, name or attribute in its layer. Like `is_untouched` in
 * directory_pool.py, this relies on ctimes. Parents come first, so no symlink of the task is followed. The first
 * entry is skipped, because it is the directory above the layer, which LXC changes. */
static int is_layer_untouched(void) {
    struct stat now;
    for (struct entry *entry = template.entries + 1; entry < template.entries + template.entry_count; entry++) {
        struct timespec before = entry->written.st_ctim;
        if (fstatat(template.directory, entry->path, &now, AT_SYMLINK_NOFOLLOW) < 0 || now.st_ino != entry->written.st_ino
            || now.st_ctim.tv_sec != before.tv_sec || now.st_ctim.tv_nsec != before.tv_nsec || !before.tv_nsec) return 0;
    }
    return 1;
}

/* Create the cgroups that the agent creates for a single container. `make_groups` creates the others, if any. */
static void make_limited_groups(void) {
    char *rest = NULL, path[2 * TEXT_MAX];
    for (char *line = strtok_r(expand(&template.groups), "\n", &rest); line && !self.error[0]; line = strtok_r(NULL, "\n", &rest)) {
        char *value = strchr(line, ' ');
        if (!value) make_group(line, "", path);
        else if (*value++ = 0, !write_text("", line, value)) fail("cannot set %s to %s: %s", line, value, strerror(errno));
    }
}

/* Prepare the container `name`, and load its settings and its command. On failure, `self.error` is set. */
static void create_container(const char *name) {
    template.name = name;
    config.cgroup_count = config.limit_count = 0;
    parse_config(expand(&template.orders));
    expand(&template.command), memcpy(request.texts, template.expanded.bytes, request.head.size = template.expanded.size);
    expand(&template.config), append(template.own_config, strlen(template.own_config));
    umask(022);                                    /* the container's root must traverse its directory and cgroups */
    if (!make_directory() || !write_layer() || !overwrite("config", template.expanded.bytes)
        || (self.ready = openat(template.directory, "ready", O_RDONLY | O_NONBLOCK | O_CLOEXEC)) < 0)
        fail("cannot create the container's files: %s", strerror(errno));
    make_limited_groups();
    if (!config.library[0] && !self.error[0]) watch_memory();
}

/* Remove a container that has exited. After a failed start or a kill, LXC may not have removed the network interface
 * and the monitor's cgroups, so the container is left to the agent. */
static void remove_container(void) {
    struct stat log;
    int in = template.directory, number = 0;
    if (self.error[0] || self.phase == KILLING || !remove_groups()) return;
    if (!is_layer_untouched() && !remove_tree(in, "fs", 0)) return;
    if (fstatat(in, "lxc.log", &log, 0) == 0 && log.st_size) unlinkat(in, "lxc.log", 0);
    unlink(config.lxc_lock);
    while (number < SPARES_MAX && !move(config.workdir, spare_path(number))) number++;
    if (number == SPARES_MAX) remove_tree(AT_FDCWD, config.workdir, 0);
}

/* Move the task's files from the current directory into its container's directory, and continue there. Return whether
 * that succeeded. */
static int enter_container_directory(void) {
    DIR *directory = opendir(".");
    int whole = directory != NULL;
    for (struct dirent *entry; whole && (entry = readdir(directory));)
        if (strcmp(entry->d_name, ".") && strcmp(entry->d_name, ".."))
            whole = renameat(AT_FDCWD, entry->d_name, template.directory, entry->d_name) == 0;
    if (directory) closedir(directory);
    return whole && fchdir(template.directory) == 0;
}
