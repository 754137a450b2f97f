#!/bin/sh
# Handle one HTTP request. A health check connects without sending a request, and does not count as a visit.
read -r request || exit 0
while read -r header && [ ${#header} -gt 1 ]; do :; done
printf 'HTTP/1.0 200 OK\r\n\r\n%s, you are visitor %s.\n' "$GREETING" "$(nc counter 7000 </dev/null)"
