#include "result_file.h"

#include <errno.h>
#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

void read_result_file(int directory, const char *path, struct result_file *result) {
    struct stat status;
    int fd = openat(directory, path, O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_NOCTTY | O_CLOEXEC);
    if (fd < 0) {
        result->size = errno == ENOENT ? NO_RESULT : UNREADABLE_RESULT;
        return;
    }
    int is_plain = fstat(fd, &status) == 0 && S_ISREG(status.st_mode) && status.st_nlink == 1;
    int size = is_plain ? (int)read(fd, result->text, sizeof result->text) : -1;
    result->size = size < 0 ? UNREADABLE_RESULT : size;
    close(fd);
}
