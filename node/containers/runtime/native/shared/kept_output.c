#include "kept_output.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

static int report_appending(const char *path, const char *reason) {
    dprintf(2, "fofoca: cannot rename the earlier output %s (%s), so this run appends to it\n", path, reason);
    return 0;
}

int keep_earlier_output(int directory, const char *path) {
    const char *suffix = getenv("FOFOCA_KEPT_OUTPUT_SUFFIX");
    struct stat current, kept;
    char kept_path[PATH_MAX];
    if (!suffix || !*suffix || fstatat(directory, path, &current, 0) < 0 || !S_ISREG(current.st_mode)) {
        return 1;
    }
    if (fstatat(directory, path, &current, AT_SYMLINK_NOFOLLOW) == 0 && S_ISLNK(current.st_mode)) {
        return report_appending(path, "it is a symbolic link");
    }
    if (snprintf(kept_path, sizeof kept_path, "%s%s", path, suffix) >= (int)sizeof kept_path) {
        return report_appending(path, strerror(ENAMETOOLONG));
    }
    /* rename() could replace the file that another task has just kept, and NFS lacks RENAME_NOREPLACE. */
    if (linkat(directory, path, directory, kept_path, 0) == 0 && unlinkat(directory, path, 0) == 0) {
        return 1;
    }
    if (errno != EEXIST && errno != ENOENT) {
        return report_appending(path, strerror(errno));
    }
    return fstatat(directory, kept_path, &kept, 0) == 0 && kept.st_ino != current.st_ino;
}
