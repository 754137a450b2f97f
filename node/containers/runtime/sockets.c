/* Part of launch.c and supervise.c: Unix sockets and descriptor passing. */

struct reply { int code, largest_kb; };             /* a warm container's reply: the exit code, and the RSS of the command's largest process */
enum { NOT_REUSABLE = 0x100 };                      /* a flag in an exit code: the warm container accepts no more commands */
enum { OUTPUT, ERRORS, SESSION, OPENED, FILES_MAX };        /* the descriptors sent with a command: stdout, stderr and, optionally, the⏎                                                    * input of `launch run` and the socket for the output files that it opens */
enum { PASSED_FDS_MAX = 5 };                           /* per message: the writer's socket, two input pipes and two output pipes */

static int open_socket(const char *path, int (*use)(int, const struct sockaddr *, socklen_t)) {
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    strncpy(address.sun_path, path, sizeof address.sun_path - 1);
    return fd >= 0 && use(fd, (struct sockaddr *)&address, sizeof address) == 0 ? fd : -1;
}

/* Send descriptors over a socket. Return whether they were sent. */
static int send_fds(int link, int count, int *files) {
    char byte = count, control[CMSG_SPACE(PASSED_FDS_MAX * sizeof(int))] = {0};
    struct iovec data = {&byte, 1};
    struct msghdr message = {.msg_iov = &data, .msg_iovlen = 1, .msg_control = control, .msg_controllen = CMSG_SPACE(count * sizeof(int))};
    struct cmsghdr *header = CMSG_FIRSTHDR(&message);
    header->cmsg_level = SOL_SOCKET, header->cmsg_type = SCM_RIGHTS, header->cmsg_len = CMSG_LEN(count * sizeof(int));
    memcpy(CMSG_DATA(header), files, count * sizeof(int));
    return sendmsg(link, &message, MSG_NOSIGNAL) >= 0;
}
