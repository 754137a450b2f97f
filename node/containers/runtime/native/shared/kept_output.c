#include "kept_output.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/xattr.h>
#include <unistd.h>

#define WRITER_ATTRIBUTE "user.fofoca.rerun"
#define KEPT_FILES_MAX 10

enum writer { THIS_RERUN, OTHER_RERUN, UNMARKED, UNSUPPORTED };

static enum writer writer_of(int fd, const char *suffix) {
    char mark[NAME_MAX + 1] = "";
    if (fgetxattr(fd, WRITER_ATTRIBUTE, mark, sizeof mark - 1) < 0) {
        return errno == ENODATA ? UNMARKED : UNSUPPORTED;
    }
    return suffix && !strcmp(mark, suffix) ? THIS_RERUN : OTHER_RERUN;
}

/* Give the file `inode` the first free name. Return the reason for a failure, or NULL. */
static const char *keep(int directory, const char *path, ino_t inode, const char *suffix, int only_once) {
    struct stat status;
    char kept_path[PATH_MAX];
    if (fstatat(directory, path, &status, AT_SYMLINK_NOFOLLOW) == 0 && S_ISLNK(status.st_mode)) {
        return "it is a symbolic link";
    }
    for (int number = 1; number <= KEPT_FILES_MAX; number++) {
        int length = snprintf(kept_path, sizeof kept_path, number > 1 ? "%s%s.%d" : "%s%s", path, suffix, number);
        if (length >= (int)sizeof kept_path) {
            return strerror(ENAMETOOLONG);
        }
        /* rename() could replace the file that another task has just kept, and NFS lacks RENAME_NOREPLACE. */
        if (linkat(directory, path, directory, kept_path, 0) == 0 && unlinkat(directory, path, 0) == 0) {
            return NULL;
        }
        if (errno != EEXIST) {
            return errno == ENOENT ? NULL : strerror(errno);
        }
        if (only_once || (fstatat(directory, kept_path, &status, 0) == 0 && status.st_ino == inode)) {
            return NULL;
        }
    }
    return "too many earlier files exist";
}

int open_output_file(int directory, const char *path, int flags, int is_step) {
    const char *suffix = getenv("FOFOCA_KEPT_OUTPUT_SUFFIX");
    int keeps_output = suffix && *suffix && (flags & O_TRUNC);
    struct stat status;
    if (keeps_output) {
        flags &= ~O_TRUNC;
    }
    int fd = openat(directory, path, flags, 0666);
    if (fd < 0 || fstat(fd, &status) < 0 || !S_ISREG(status.st_mode)) {
        return fd;
    }
    enum writer writer = writer_of(fd, suffix);
    if (writer == THIS_RERUN) {
        if (keeps_output && is_step && ftruncate(fd, 0) < 0) {
            close(fd);
            return -1;
        }
        return fd;
    }
    if (keeps_output && (status.st_size || writer == OTHER_RERUN)) {
        close(fd);
        /* Without marks, the elements of an array would rename each other's output. */
        const char *reason = keep(directory, path, status.st_ino, suffix, writer == UNSUPPORTED && !is_step);
        if (reason) {
            dprintf(2, "fofoca: cannot rename the earlier output %s (%s), so this run appends to it\n", path, reason);
        }
        fd = openat(directory, path, flags, 0666);
        if (fd < 0 || fstat(fd, &status) < 0) {
            return fd;
        }
        writer = writer_of(fd, suffix);
    }
    if (writer == OTHER_RERUN) {
        fremovexattr(fd, WRITER_ATTRIBUTE);
    } else if (keeps_output && !status.st_size) {
        fsetxattr(fd, WRITER_ATTRIBUTE, suffix, strlen(suffix), XATTR_CREATE);
    }
    return fd;
}
