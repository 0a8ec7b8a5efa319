# First process of a machine with systemd. Takes its host name, the control group for all that runs on it,
# and the root file system of a fresh Debian, which stays as it is.
set -e
name=$1 group=$2 debian=$3
for hierarchy in /sys/fs/cgroup/systemd /sys/fs/cgroup/unified /sys/fs/cgroup; do
    [ -e "$hierarchy/cgroup.procs" ] || continue
    mkdir -p "$hierarchy$group/systemd"
    echo 0 >"$hierarchy$group/systemd/cgroup.procs"
done
mount -t tmpfs -o mode=755 tmpfs /run
mkdir /run/upper /run/work /run/root
mount -t overlay -o "lowerdir=$debian,upperdir=/run/upper,workdir=/run/work" overlay /run/root
cd /run/root
mount -t proc proc proc
mount -t sysfs -o ro sysfs sys
# Containers' files lie on an overlay of their own, which cannot be put on another one.
mkdir -p var/lib/skep
for folder in dev run srv var/lib/skep; do mount -t tmpfs -o mode=755 tmpfs "$folder"; done
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev
mkdir dev/net; mknod dev/net/tun c 10 200
if [ -e /sys/fs/cgroup/cgroup.procs ]; then
    mount --bind /sys/fs/cgroup sys/fs/cgroup
else
    # systemd would mount every hierarchy of version 1 that the kernel has, and they would stay for the
    # whole kernel: it finds those that are there, in a folder where nothing can be made.
    mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
    for hierarchy in /sys/fs/cgroup/*/; do
        mkdir ".$hierarchy"
        mount --bind "$hierarchy" ".$hierarchy"
    done
    mount -o remount,ro sys/fs/cgroup
fi
# The kernel is shared: no unit starts that would set it up.
rm -rf etc/systemd/system/* lib/systemd/system/sysinit.target.wants
printf '[Unit]\nDescription=A machine to try\nWants=systemd-journald.service\n' >etc/systemd/system/machine.target
printf 'SKEP_OPTS=--cgroup-parent=%s\n' "$group/containers" >etc/default/skep
echo "$name" | tee etc/hostname >proc/sys/kernel/hostname
printf '127.0.0.1 localhost\n::1 localhost\n' >etc/hosts
echo 'nameserver 127.0.0.1' >etc/resolv.conf
pivot_root . mnt
umount --lazy /mnt
echo ready
exec env -i container=test /lib/systemd/systemd --system --unit=machine.target --show-status=0 >/dev/null 2>&1
