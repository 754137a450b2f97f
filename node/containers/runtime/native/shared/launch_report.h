/* The channel on which `launch run` reports that it exits without having started the command.
 *
 * A command can imitate any output and any exit code. It cannot use this channel, which is closed before it starts.
 * The reader is the supervisor, or the command server in a warm container. */

#ifndef FOFOCA_LAUNCH_REPORT_H
#define FOFOCA_LAUNCH_REPORT_H

enum { REPORT_FD = 10 };

/* Open the channel as REPORT_FD, which must be unused. Child processes inherit it. Return whether that succeeded. */
int open_launch_report(void);

void report_failed_launch(void);

/* Return whether a failure has been reported since the last call. */
int take_failed_launch(void);

#endif
