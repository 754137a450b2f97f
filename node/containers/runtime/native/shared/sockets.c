#include "sockets.h"

#include <errno.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

/* A buffer for passed descriptors, with the alignment that its header requires. */
union control {
    char bytes[CMSG_SPACE(PASSED_FDS_MAX * sizeof(int))];
    size_t alignment;
};

int open_socket(const char *path, int (*use)(int, const struct sockaddr *, socklen_t)) {
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    strncpy(address.sun_path, path, sizeof address.sun_path - 1);
    if (fd < 0 || use(fd, (struct sockaddr *)&address, sizeof address) == 0) {
        return fd;
    }
    int reason = errno;
    close(fd);
    errno = reason;
    return -1;
}

int send_fds(int link, int count, int *files) {
    char byte = count;
    union control control = {0};
    struct iovec data = {&byte, 1};
    struct msghdr message = {
        .msg_iov = &data, .msg_iovlen = 1, .msg_control = &control, .msg_controllen = CMSG_SPACE(count * sizeof(int))};
    struct cmsghdr *header = CMSG_FIRSTHDR(&message);
    header->cmsg_level = SOL_SOCKET;
    header->cmsg_type = SCM_RIGHTS;
    header->cmsg_len = CMSG_LEN(count * sizeof(int));
    memcpy(CMSG_DATA(header), files, count * sizeof(int));
    return sendmsg(link, &message, MSG_NOSIGNAL) >= 0;
}

int receive_fds(int link, int *files, int capacity, int flags) {
    char byte = 0;
    union control control = {0};
    struct iovec data = {&byte, 1};
    struct msghdr message = {
        .msg_iov = &data, .msg_iovlen = 1, .msg_control = &control, .msg_controllen = CMSG_LEN(capacity * sizeof(int))};
    ssize_t count = recvmsg(link, &message, MSG_CMSG_CLOEXEC | flags);
    if (count < 0 && (errno == EAGAIN || errno == EINTR)) {
        return 1;
    }
    struct cmsghdr *header = count > 0 ? CMSG_FIRSTHDR(&message) : NULL;
    if (header && header->cmsg_type == SCM_RIGHTS) {
        memcpy(files, CMSG_DATA(header), header->cmsg_len - CMSG_LEN(0));
    }
    return 0;
}
