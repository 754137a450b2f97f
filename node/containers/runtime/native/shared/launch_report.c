#include "launch_report.h"

#include <sys/eventfd.h>
#include <unistd.h>

int open_launch_report(void) {
    int fd = eventfd(0, EFD_NONBLOCK);
    if (fd < 0) {
        return 0;
    }
    int is_open = dup2(fd, REPORT_FD) == REPORT_FD;
    if (fd != REPORT_FD) {
        close(fd);
    }
    return is_open;
}

void report_failed_launch(void) {
    eventfd_write(REPORT_FD, 1);
}

int take_failed_launch(void) {
    eventfd_t count;
    return eventfd_read(REPORT_FD, &count) == 0;
}
