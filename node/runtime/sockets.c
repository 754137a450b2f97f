/* Part of launch.c and supervise.c: sockets with a path, and files that go from one process to another. */

enum { NOBODY_NEXT = 0x100 };                      /* with an exit code: the container that it ran in takes no other */
enum { OUTPUT, ERRORS, SESSION, OPENED, FILES_MAX };        /* what comes with a command: where it writes; what `run` reads, and
                                                    * where it hands over what it opened, as far as there are such */
enum { HANDED_MAX = 5 };                           /* at once: a writer's link, and both streams before and behind it */

static int open_socket(const char *path, int (*use)(int, const struct sockaddr *, socklen_t)) {
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    strncpy(address.sun_path, path, sizeof address.sun_path - 1);
    return fd >= 0 && use(fd, (struct sockaddr *)&address, sizeof address) == 0 ? fd : -1;
}

static int hand_over(int link, int count, int *files) {     /* whether somebody has them now */
    char byte = count, control[CMSG_SPACE(HANDED_MAX * sizeof(int))] = {0};
    struct iovec data = {&byte, 1};
    struct msghdr message = {.msg_iov = &data, .msg_iovlen = 1, .msg_control = control, .msg_controllen = CMSG_SPACE(count * sizeof(int))};
    struct cmsghdr *header = CMSG_FIRSTHDR(&message);
    header->cmsg_level = SOL_SOCKET, header->cmsg_type = SCM_RIGHTS, header->cmsg_len = CMSG_LEN(count * sizeof(int));
    memcpy(CMSG_DATA(header), files, count * sizeof(int));
    return sendmsg(link, &message, MSG_NOSIGNAL) >= 0;
}
