# Prints what a process can see of its container, as lines of NAME=VALUE, and then waits.
fact() {
    while read -r line; do echo "$1=$line"; done
}
file() {
    if [ -r "$2" ]; then fact "$1" < "$2"; fi
}
for word in "$@"; do echo "args=$word"; done
echo "pid=$(($$ == 1))"
echo "directory=$PWD"
echo "umask=$(umask)"
[ -t 1 ] && echo "terminal=$(stty size 2>&1)"
echo "input=$(readlink /proc/$$/fd/0 | tr -d 0-9)"
id 2>&1 | fact user
env | fact environment
file hostname /proc/sys/kernel/hostname
file domainname /proc/sys/kernel/domainname
file hostname_file /etc/hostname
file oom_score /proc/self/oom_score_adj
file port_start /proc/sys/net/ipv4/ip_unprivileged_port_start
file ping_groups /proc/sys/net/ipv4/ping_group_range
file somaxconn /proc/sys/net/core/somaxconn
file log_martians /proc/sys/net/ipv4/conf/eth0/log_martians
grep -E '^(Cap|NoNewPrivs|Seccomp:|SigBlk)' /proc/self/status | fact status
# Only the standard signals: Go's runtime ignores one of the others.
awk '/^SigIgn/ { print substr($2, 10) }' /proc/self/status | fact ignored_signals
grep -E 'open files|core file|stack' /proc/self/limits | tr -s ' ' | fact limits
grep -v '^#' /etc/hosts | tr '\t' ' ' | fact hosts
grep '^[a-z]' /etc/resolv.conf | fact resolv
ip -o link | awk '{ sub(/[@:].*/, "", $2); print $2, $5, $(NF - 2) }' | grep -E '^(lo|eth)' | fact links
ip -o address | awk '$4 !~ /^fe80/ { print $2, $4 }' | fact addresses
ip route | fact routes
ls /dev | fact devices
awk '$5 !~ "^/sys/fs/cgroup/" {
    for (end = 7; $end != "-"; end++);
    print $5, $(end + 1), $6, $(end + 1) == "tmpfs" ? $NF : "", $5 == "/" ? "" : substr($7, 1, 6)
}' /proc/self/mountinfo | fact mounts
find /data /mnt /run/secrets /config -exec stat -c '%n %a %u:%g %F' {} + 2> /dev/null | fact files
cd /sys/fs/cgroup
for name in memory.limit_in_bytes memory.memsw.limit_in_bytes memory.soft_limit_in_bytes memory.swappiness \
    memory.oom_control cpu.shares cpu.cfs_period_us cpu.cfs_quota_us cpuset.cpus cpuset.mems pids.max \
    memory.max memory.swap.max memory.low cpu.weight cpu.max; do
    file "$name" "${name%%.*}/$name"
    file "$name" "$name"
done
echo end=
[ "${1:-}" = once ] || exec sleep 1000
