/* Replays a recorded CPU load. It consumes a target amount of CPU time, not wall-clock time, so contention does not
 * reduce its demand.
 *
 * Usage: replay SERIES LINE BEGIN STEP_MS MILLI
 * Line LINE of the file SERIES has one percentage of MILLI millicores for each step since the Unix time BEGIN. */
#include <stdio.h>
#include <stdlib.h>
#include <time.h>

static double at(clockid_t clock) {
    struct timespec now;
    clock_gettime(clock, &now);
    return now.tv_sec + now.tv_nsec / 1e9;
}

int main(int count, char **words) {
    if (count != 6) return 2;
    double share[4096], begin = atof(words[3]), step_s = atof(words[4]) / 1000, cores = atof(words[5]) / 1000;
    int line = atoi(words[2]), steps = 0;
    FILE *file = fopen(words[1], "r");
    if (!file) return 3;
    for (int sign; line && (sign = fgetc(file)) != EOF;) line -= sign == '\n';
    for (char end = ' '; end != '\n' && steps < 4096 && fscanf(file, "%lf%c", &share[steps], &end) == 2;) steps++;
    fclose(file);
    double wanted = 0, last = at(CLOCK_REALTIME), used = at(CLOCK_PROCESS_CPUTIME_ID);
    for (;;) {
        struct timespec pause = {0, 500000000};
        nanosleep(&pause, NULL);
        double now = at(CLOCK_REALTIME);
        int step = (int)((now - begin) / step_s);
        wanted += (now - last) * cores * share[(step < 0 ? 0 : step) % steps] / 100;
        last = now;
        while (at(CLOCK_PROCESS_CPUTIME_ID) - used < wanted);
    }
}
