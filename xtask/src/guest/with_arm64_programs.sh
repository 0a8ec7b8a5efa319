# Runs the command $2... where arm64 programs are started through the static emulator $1. The emulator is registered in
# a user namespace with its own binfmt_misc (Linux 6.7), so the host does not change.
set -eu
pipes=$(mktemp -d)
trap 'rm -r "$pipes"' EXIT
mkfifo "$pipes/created" "$pipes/mapped"

# The first 20 bytes of an arm64 ELF program, and the mask that also admits position-independent ones.
magic='\x7fELF\x02\x01\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00\x02\x00\xb7\x00'
mask='\xff\xff\xff\xff\xff\xff\xff\x00\xff\xff\xff\xff\xff\xff\xff\xff\xfe\xff\xff\xff'
export RULE=":arm64:M::$magic:$mask:$1:F"
shift
register='mount -t binfmt_misc none /proc/sys/fs/binfmt_misc
printf %s "$RULE" >/proc/sys/fs/binfmt_misc/register
exec "$@"'

# Only a process outside the namespace may map more than one user. The shell in it gains root's rights at its next exec.
unshare --user sh -ec 'echo >"$0/created"; read -r _ <"$0/mapped"; exec "$@"' "$pipes" \
    unshare --mount --pid --fork --mount-proc sh -ec "$register" sh "$@" &
child=$!
timeout 10 cat "$pipes/created" >/dev/null
echo '0 0 65536' >"/proc/$child/uid_map"
echo '0 0 65536' >"/proc/$child/gid_map"
echo >"$pipes/mapped"
wait "$child"
