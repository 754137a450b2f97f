/* The command server of a warm container. */

#ifndef FOFOCA_LAUNCH_SERVER_H
#define FOFOCA_LAUNCH_SERVER_H

int listen_at(const char *path, char **command);

int serve(char **arguments);

#endif
