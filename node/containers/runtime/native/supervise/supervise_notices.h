/* Writes notices about a stop or an OOM kill to the job's output. */

#ifndef FOFOCA_SUPERVISE_NOTICES_H
#define FOFOCA_SUPERVISE_NOTICES_H

/* Open the pipe to the writer process (launch.c), so that notices reach the user's output file. */
void open_notices(void);

/* Write a notice if the task's count of OOM kills has risen. The task may survive a kill, and hang. */
void report_kills(long long kills);

/* Write a script's final notice and close the pipe. The writer process exits only after all its pipes are closed. */
void close_notices(long long kills);

/* Write a line from the agent to the job's output. */
void write_agent_notice(const char *text);

void write_stop_notice(void);

#endif
