/* Run a command in a worker of the command server. */

#ifndef FOFOCA_COMMAND_HANDOVER_H
#define FOFOCA_COMMAND_HANDOVER_H

enum refusal { UNAVAILABLE, DECLINED };

/* Send the command, forward signals to its worker, and exit as the worker does. This function returns only if the
 * command has had no effect. `entry` is the script's text from its import of `main` on. */
enum refusal hand_over(int server, const char *entry, char **arguments, int waits_for_server);

#endif
