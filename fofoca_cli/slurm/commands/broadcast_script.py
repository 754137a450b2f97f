"""The shell script that stores a file from its standard input, for `sbcast` and `srun --bcast`."""

RECEIVE_SCRIPT = r"""
to=$1
[ -d "$to" ] && to=${to%/}/$2
if [ -e "$to" ] && [ -z "$5" ]; then echo "sbcast: error: $(hostname): $to: File exists" >&2; exit 1; fi
part=$to.sbcast-$$
cat >"$part" && chmod "$3" "$part" && { [ -z "$4" ] || touch -d "@$4" "$part"; } && mv -f "$part" "$to" && exit
rm -f "$part"
exit 1
"""
"""Arguments: $1 destination, $2 file name, $3 mode, $4 modification time (if preserved), $5 overwrite flag."""
