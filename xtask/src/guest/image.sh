# Makes a Debian 13 server in the empty directory $1, from the mirror $2, for the architecture $3: `vmlinuz`, the root
# file system `disk.img`, and the file `architecture`.
# The address, the ports and the console are those that tests/lab/src/guest.rs expects.
set -eu
root=$1/root

# The kernel has the drivers for its disk built in. Its package demands an initramfs generator: this one is the fastest.
packages=linux-image-cloud-$3,tiny-initramfs,systemd,systemd-sysv,udev,dbus,kmod,login,apparmor,ifupdown
packages=$packages,iproute2,nftables,ipvsadm,procps,curl,socat
mmdebstrap --mode=root --variant=apt --include=$packages --aptopt='Acquire::Retries "3"' --dpkgopt=force-unsafe-io \
    --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
    --architectures="$3" --skip=check/qemu trixie "$root" "deb $2 trixie main"

echo debian13 >"$root/etc/hostname"
printf '127.0.0.1 localhost\n10.99.0.100 debian13\n' >"$root/etc/hosts"
# A resolver that refuses at once: an unreachable one costs ten seconds a look-up.
rm -f "$root/etc/resolv.conf"
echo nameserver 127.0.0.1 >"$root/etc/resolv.conf"
# ifupdown takes the link down during the shutdown, so a container that is stopped too late has no network.
cat >"$root/etc/network/interfaces" <<END
auto lo eth0
iface lo inet loopback
iface eth0 inet static
    address 10.99.0.100/24
    gateway 10.99.0.254
END

# Request: the length of a script on a line, the script, its input. Response: its output, a newline, its exit code.
cat >"$root/usr/local/sbin/lab-shell" <<'END'
#!/bin/sh
read -r length
script=$(head -c "$length")
sh -ec "$script" 2>&1
printf '\n%d' $?
END
chmod 755 "$root/usr/local/sbin/lab-shell"

# relay NAME PORT TARGET. Only the lab's switch reaches these ports.
relay() {
    cat >"$root/etc/systemd/system/$1.service" <<END
[Unit]
After=network.target apparmor.service
[Service]
Environment=HOME=/root
ExecStart=/usr/bin/socat -t 3600 -b 131072 TCP-LISTEN:$2,fork,reuseaddr,nodelay,backlog=64 $3
END
    ln -s "../$1.service" "$root/etc/systemd/system/multi-user.target.wants/$1.service"
}
relay lab-shell 2300 EXEC:/usr/local/sbin/lab-shell,nofork
relay lab-api 2301 UNIX-CONNECT:/run/skep/skep.sock

mkdir "$root/etc/systemd/system/serial-getty@.service.d"
cat >"$root/etc/systemd/system/serial-getty@.service.d/autologin.conf" <<'END'
[Service]
ExecStart=
ExecStart=-/sbin/agetty --autologin root --noclear %I vt220
END

# Periodic jobs and unused parts of the boot would take the emulated processors away from the tests.
for unit in apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer fstrim.timer e2scrub_all.timer \
    e2scrub_reap.service getty-static.service getty@tty1.service ldconfig.service systemd-hwdb-update.service \
    ifupdown-pre.service modprobe@.service ipvsadm.service systemd-journal-catalog-update.service \
    dev-hugepages.mount sys-kernel-config.mount sys-kernel-debug.mount sys-kernel-tracing.mount; do
    ln -sf /dev/null "$root/etc/systemd/system/$unit"
done
# ifupdown-pre would have waited for udev to load it.
echo virtio_net >"$root/etc/modules-load.d/lab.conf"
# Compiling the hundred profiles of desktop programs would double the time of a boot.
find "$root/etc/apparmor.d" -maxdepth 1 -type f ! -name busybox ! -name 'unix-chkpwd' -delete
tr -d - </proc/sys/kernel/random/uuid >"$root/etc/machine-id"

echo "$3" >"$1/architecture"
mv "$root"/boot/vmlinuz-* "$1/vmlinuz"
mke2fs -q -t ext4 -E lazy_itable_init=0 -d "$root" "$1/disk.img" 8G
rm -rf --one-file-system "$root"
