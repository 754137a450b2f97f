#include "supervise_template.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#include "supervise_files.h"
#include "supervise_groups.h"
#include "supervise_guest.h"
#include "supervise_state.h"

struct range_template range_template;

static void load_text(const char *file, struct text *text) {
    text->size = read_text("", file, text->bytes, sizeof text->bytes);
    if (text->size < 0 || text->size == sizeof text->bytes - 1) {
        text->size = 0;
        fail("cannot read the template's file %s", file);
    }
}

void load_template(const char *orders) {
    snprintf(range_template.placeholder, TEXT_MAX, "%s", config.placeholder);
    load_text(orders, &range_template.orders);
    load_text("config", &range_template.config);
    load_text("groups", &range_template.groups);
    load_text("layer", &range_template.layer);
    memcpy(range_template.command.bytes, request.texts, range_template.command.size = request.head.size);
    for (char *at = range_template.layer.bytes; at < range_template.layer.bytes + range_template.layer.size;) {
        struct entry *entry = &range_template.entries[range_template.entry_count];
        if (range_template.entry_count++ == ENTRIES_MAX ||
            sscanf(at, "%c %o %u %u", &entry->kind, &entry->mode, &entry->user, &entry->group) != 4) {
            fail("the template's layer is not valid");
            return;
        }
        entry->path = at + strlen(at) + 1;
        entry->target = entry->path + strlen(entry->path) + 1;
        at = entry->target + strlen(entry->target) + 1;
    }
}

/* Append to the expanded text, which always ends with a NUL. */
static void append(const char *bytes, int size) {
    struct text *to = &range_template.expanded;
    if (to->size + size >= (int)sizeof to->bytes) {
        fail("the container's configuration is too long");
        return;
    }
    memcpy(to->bytes + to->size, bytes, size);
    to->size += size;
    to->bytes[to->size] = 0;
}

/* Return the text with each placeholder replaced by the container's name. The result is valid until the next call. */
static char *expand(const struct text *text) {
    const char *at = text->bytes, *end = at + text->size, *found;
    int length = strlen(range_template.placeholder);
    for (range_template.expanded.size = 0; (found = memmem(at, end - at, range_template.placeholder, length));
         at = found + length) {
        append(at, found - at);
        append(range_template.name, strlen(range_template.name));
    }
    append(at, end - at);
    return range_template.expanded.bytes;
}

/* Remove a directory tree that a task has written to, without following symlinks. Return whether it is gone. A very
 * large or deep tree is left to the agent, so that it does not delay the task's result. */
static int remove_tree(int parent, const char *name, int depth) {
    if (!depth) {
        range_template.removals_left = REMOVALS_MAX;
    }
    if (depth > REMOVAL_DEPTH_MAX || range_template.removals_left-- <= 0) {
        return 0;
    }
    if (unlinkat(parent, name, 0) == 0 || errno == ENOENT) {
        return 1;
    }
    int fd = openat(parent, name, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC), empty = 1;
    DIR *directory = fd < 0 ? NULL : fdopendir(fd);
    for (struct dirent *entry; directory && empty && (entry = readdir(directory));) {
        if (strcmp(entry->d_name, ".") && strcmp(entry->d_name, "..")) {
            empty = remove_tree(fd, entry->d_name, depth + 1);
        }
    }
    if (directory) {
        closedir(directory);
    } else if (fd >= 0) {
        close(fd);
    }
    return unlinkat(parent, name, AT_REMOVEDIR) == 0;
}

/* Overwrite a file in the container's directory in place. directory_pool.py explains why files are not recreated. */
static int overwrite(const char *path, const char *text) {
    int fd = openat(range_template.directory, path, O_WRONLY | O_CREAT | O_NOFOLLOW | O_CLOEXEC, 0600),
        size = strlen(text);
    int whole = fd >= 0 && write(fd, text, size) == size && ftruncate(fd, size) == 0;
    if (fd >= 0) {
        close(fd);
    }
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
    while (number < SPARES_MAX && !move(spare_path(number), config.workdir)) {
        number++;
    }
    if (number == SPARES_MAX && mkdir(config.workdir, 0711) < 0) {
        return 0;
    }
    range_template.directory = open(config.workdir, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    return range_template.directory >= 0 && (mkfifoat(range_template.directory, "ready", 0600) == 0 || errno == EEXIST);
}

static int write_entry(const struct entry *entry, const char *content) {
    int in = range_template.directory;
    if (entry->kind == 'd' && mkdirat(in, entry->path, 0700) < 0 && errno != EEXIST) {
        return 0;
    }
    if (entry->kind == 'l' && symlinkat(entry->target, in, entry->path) < 0 && errno != EEXIST) {
        return 0;
    }
    if (entry->kind != 'd' && entry->kind != 'l' && !overwrite(entry->path, content)) {
        return 0;
    }
    return fchownat(in, entry->path, entry->user, entry->group, AT_SYMLINK_NOFOLLOW) == 0 &&
           (entry->kind == 'l' || fchmodat(in, entry->path, entry->mode, 0) == 0) &&
           utimensat(in, entry->path, NULL, AT_SYMLINK_NOFOLLOW) == 0;
}

/* Write the container's writable layer. A spare has a layer only if its last task did not change it. That layer is
 * overwritten if it has the same entries and owners, and is removed otherwise. Return whether that succeeded. */
static int write_layer(void) {
    char shape[TEXT_MAX];
    int next_file = 0;
    read_text(config.workdir, "shape", shape, sizeof shape);
    if (strcmp(shape, config.shape) &&
        !(remove_tree(range_template.directory, "fs", 0) && overwrite("shape", config.shape))) {
        return 0;
    }
    for (struct entry *entry = range_template.entries; entry < range_template.entries + range_template.entry_count;
         entry++) {
        if (!write_entry(entry, entry->kind == 'f' && next_file < range_template.own_file_count
                                    ? range_template.own_files[next_file++]
                                    : "")) {
            return 0;
        }
    }
    for (struct entry *entry = range_template.entries; entry < range_template.entries + range_template.entry_count;
         entry++) {
        if (fstatat(range_template.directory, entry->path, &entry->written, AT_SYMLINK_NOFOLLOW) < 0) {
            return 0;
        }
    }
    return 1;
}

/* Return whether the task changed no content, name or attribute in its layer. Like `is_untouched` in
 * directory_pool.py, this relies on ctimes. Parents come first, so no symlink of the task is followed. The first
 * entry is skipped, because it is the directory above the layer, which LXC changes. */
static int is_layer_untouched(void) {
    struct stat now;
    for (struct entry *entry = range_template.entries + 1; entry < range_template.entries + range_template.entry_count;
         entry++) {
        struct timespec before = entry->written.st_ctim;
        if (fstatat(range_template.directory, entry->path, &now, AT_SYMLINK_NOFOLLOW) < 0 ||
            now.st_ino != entry->written.st_ino || now.st_ctim.tv_sec != before.tv_sec ||
            now.st_ctim.tv_nsec != before.tv_nsec || !before.tv_nsec) {
            return 0;
        }
    }
    return 1;
}

/* Create the cgroups that the agent creates for a single container. `make_groups` creates the others, if any. */
static void make_limited_groups(void) {
    char *rest = NULL, path[2 * TEXT_MAX];
    for (char *line = strtok_r(expand(&range_template.groups), "\n", &rest); line && !self.error[0];
         line = strtok_r(NULL, "\n", &rest)) {
        char *value = strchr(line, ' ');
        if (!value) {
            make_group(line, "", path);
        } else {
            *value++ = 0;
            if (!write_text("", line, value)) {
                fail("cannot set %s to %s: %s", line, value, strerror(errno));
            }
        }
    }
}

void create_container(const char *name) {
    range_template.name = name;
    config.cgroup_count = config.limit_count = 0;
    parse_config(expand(&range_template.orders));
    expand(&range_template.command);
    memcpy(request.texts, range_template.expanded.bytes, request.head.size = range_template.expanded.size);
    expand(&range_template.config);
    append(range_template.own_config, strlen(range_template.own_config));
    umask(022); /* the container's root must traverse its directory and cgroups */
    if (!make_directory() || !write_layer() || !overwrite("config", range_template.expanded.bytes) ||
        (self.ready = openat(range_template.directory, "ready", O_RDONLY | O_NONBLOCK | O_CLOEXEC)) < 0) {
        self.node_fault |= !self.error[0];
        fail("cannot create the container's files: %s", strerror(errno));
    }
    make_limited_groups();
    if (!config.library[0] && !self.error[0]) {
        watch_memory();
    }
}

void remove_container(void) {
    struct stat log;
    int in = range_template.directory, number = 0;
    if (self.error[0] || self.phase == KILLING || !remove_groups()) {
        return;
    }
    if (!is_layer_untouched() && !remove_tree(in, "fs", 0)) {
        return;
    }
    if (fstatat(in, "lxc.log", &log, 0) == 0 && log.st_size) {
        unlinkat(in, "lxc.log", 0);
    }
    unlink(config.lxc_lock);
    while (number < SPARES_MAX && !move(config.workdir, spare_path(number))) {
        number++;
    }
    if (number == SPARES_MAX) {
        remove_tree(AT_FDCWD, config.workdir, 0);
    }
}

int enter_container_directory(void) {
    DIR *directory = opendir(".");
    int whole = directory != NULL;
    for (struct dirent *entry; whole && (entry = readdir(directory));) {
        if (strcmp(entry->d_name, ".") && strcmp(entry->d_name, "..")) {
            whole = renameat(AT_FDCWD, entry->d_name, range_template.directory, entry->d_name) == 0;
        }
    }
    if (directory) {
        closedir(directory);
    }
    return whole && fchdir(range_template.directory) == 0;
}
