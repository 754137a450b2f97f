#include "ulimits.h"

#include <stdlib.h>
#include <sys/resource.h>

void set_soft_limits(char *text) {
    struct rlimit limit;
    while (*text) {
        int resource = strtol(text, &text, 10);
        if (*text != ':') {
            return;
        }
        rlim_t wanted = strtoll(text + 1, &text, 10);
        if (getrlimit(resource, &limit) == 0) {
            limit.rlim_cur = wanted < limit.rlim_max ? wanted : limit.rlim_max;
            setrlimit(resource, &limit);
        }
        text += *text == ',';
    }
}
