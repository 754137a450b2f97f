/* Creates a new container for each task of a range from the range's template, and removes it.
 *
 * The container has the same name, directory, cgroups and LXC configuration as one that the agent creates, so a
 * long-running task needs no conversion. node/containers/runtime/lxc/template.py writes the template and documents its
 * files.
 *
 * The worker removes a container's directory last, and only if everything else is gone. If the directory remains, the
 * agent removes the container. */

#ifndef FOFOCA_SUPERVISE_TEMPLATE_H
#define FOFOCA_SUPERVISE_TEMPLATE_H

#include <sys/stat.h>

#include "supervise_state.h"

enum {
    ENTRIES_MAX = 128,
    TASK_FILES_MAX = 8,
    SPARES_MAX = 32,
    REMOVALS_MAX = 1000,
    REMOVAL_DEPTH_MAX = 32,
    NO_REPLACE = 1
};

struct text {
    int size;
    char bytes[GUEST_BYTES];
};

struct range_template {
    struct text orders, config, groups, layer, command, expanded;
    char placeholder[TEXT_MAX];

    struct entry {
        char kind, *path, *target;
        unsigned mode, user, group;
        struct stat written;
    } entries[ENTRIES_MAX];

    int entry_count, removals_left;
    int directory;                                             /* the current container's directory */
    const char *name, *own_config, *own_files[TASK_FILES_MAX]; /* the current task's fields */
    int own_file_count;
};

extern struct range_template range_template;

void load_template(const char *orders);

/* Prepare the container `name`, and load its settings and its command. On failure, `self.error` is set. */
void create_container(const char *name);

/* Remove a container that has exited. After a failed start or a kill, LXC may not have removed the network interface
 * and the monitor's cgroups, so the container is left to the agent. */
void remove_container(void);

/* Move the task's files from the current directory into its container's directory, and continue there. Return whether
 * that succeeded. */
int enter_container_directory(void);

#endif
