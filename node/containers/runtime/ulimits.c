/* Part of launch.c and srun.c: applies the soft resource limits of the process that submitted a job or a step. */

/* Set the limits in a list of the form "RESOURCE:VALUE,...", where -1 is unlimited. The hard limits cap the values. */
static void set_soft_limits(char *text) {
    struct rlimit limit;
    while (*text) {
        int resource = strtol(text, &text, 10);
        if (*text != ':') return;
        rlim_t wanted = strtoll(text + 1, &text, 10);
        if (getrlimit(resource, &limit) == 0) limit.rlim_cur = wanted < limit.rlim_max ? wanted : limit.rlim_max, setrlimit(resource, &limit);
        text += *text == ',';
    }
}
