#include "supervise_calls.h"

#include <errno.h>
#include <stdio.h>
#include <sys/prctl.h>
#include <sys/syscall.h>

#if defined(__x86_64__)
#define CALL(name) {#name, SYS_##name}

enum {
    LOAD = 0x20,
    IF_EQUAL = 0x15,
    IF_AT_LEAST = 0x35,
    RETURN = 0x06,
    NUMBER = 0,
    ARCHITECTURE = 4,
    /* x32 has separate call numbers. */
    OTHERS_FROM = 0x40000000,
    ALLOW = 0x7FFF0000,
    REFUSE = 0x00050000
};

static const struct {
    const char *name;
    int number;
} blocked[] = {CALL(acct),
               CALL(add_key),
               CALL(adjtimex),
               CALL(clock_adjtime),
               CALL(clock_settime),
               CALL(delete_module),
               CALL(fanotify_init),
               CALL(finit_module),
               CALL(init_module),
               CALL(ioperm),
               CALL(iopl),
               CALL(kexec_file_load),
               CALL(kexec_load),
               CALL(lookup_dcookie),
               CALL(migrate_pages),
               CALL(move_pages),
               CALL(nfsservctl),
               CALL(open_by_handle_at),
               CALL(perf_event_open),
               CALL(quotactl),
               CALL(reboot),
               CALL(request_key),
               CALL(settimeofday),
               CALL(swapoff),
               CALL(swapon),
               CALL(syslog),
               CALL(userfaultfd),
               CALL(vhangup)};

enum { BLOCKED = sizeof blocked / sizeof *blocked };

void print_blocked_calls(void) {
    for (int i = 0; i < BLOCKED; i++) {
        puts(blocked[i].name);
    }
}

int install_filter(void) {
    static struct {
        unsigned short code;
        unsigned char if_so, if_not;
        unsigned value;
    } rules[BLOCKED + 7] = {{LOAD, 0, 0, ARCHITECTURE},
                            {IF_EQUAL, 0, BLOCKED + 4, 0xC000003E},
                            {LOAD, 0, 0, NUMBER},
                            {IF_AT_LEAST, BLOCKED + 2, 0, OTHERS_FROM}};

    struct {
        unsigned short count;
        void *rules;
    } program = {BLOCKED + 7, rules};

    for (int i = 0; i < BLOCKED; i++) {
        rules[4 + i].code = IF_EQUAL;
        rules[4 + i].if_so = BLOCKED - i;
        rules[4 + i].value = blocked[i].number;
    }
    rules[BLOCKED + 4].code = rules[BLOCKED + 5].code = rules[BLOCKED + 6].code = RETURN;
    rules[BLOCKED + 4].value = ALLOW;
    rules[BLOCKED + 5].value = REFUSE | EPERM;
    rules[BLOCKED + 6].value = REFUSE | ENOSYS;
    return prctl(PR_SET_SECCOMP, 2, &program); /* SECCOMP_MODE_FILTER */
}
#else
void print_blocked_calls(void) {}

int install_filter(void) {
    return 0;
}
#endif
