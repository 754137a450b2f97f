#!/bin/bash
# everyday.sh prepare SITE GROUP   As root, create the files that the commands use. GROUP is one of the user's groups.
# everyday.sh run SITE             As the user, run each command, and print it with its output and exit code.
set -u
export SITE=$2
if [ "$1" = prepare ]; then
    set -e
    install -d -m 755 "$SITE" "$SITE"/image/{bin,dev,etc,home,proc,sys,tmp,var/tmp}
    touch "$SITE"/image/etc/{passwd,group}
    install -m 644 "$(dirname "$0")/everyday_commands.txt" "$SITE/commands"
    install -m 755 "$0" "$SITE/everyday.sh"
    install -d -m 2770 -g "$3" "$SITE/project"
    install -d -m 755 -o daemon -g daemon "$SITE/colleague"
    echo shared | install -m 640 -o daemon -g "$3" /dev/stdin "$SITE/colleague/shared"
    echo private | install -m 600 -o daemon /dev/stdin "$SITE/colleague/private"
    install -m 2755 -g daemon /usr/bin/id "$SITE/setgid-id"
    install -m 4755 -o daemon /usr/bin/id "$SITE/setuid-id"
    install -m 755 "$(command -v busybox)" "$SITE/image/bin/busybox"
    ln -s busybox "$SITE/image/bin/sh"
    exit
fi
while read -r program command; do
    case $program in '' | '#'*) continue ;; esac
    type -P "$program" >/dev/null || continue
    mkdir "$HOME/everyday" || exit
    echo "\$ $command"
    (cd "$HOME/everyday" && timeout 120 bash -c "$command" </dev/null 2>&1)
    echo "exit code $?"
    rm -rf "$HOME/everyday"
done <"$SITE/commands"
