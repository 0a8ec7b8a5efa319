#!/bin/sh
# Runs on a simulated machine: fills its scratch directory, and starts a registry and one engine in the background.
set -eu
engine=$1 scratch=$2 skep=$3 docker=$4

mkdir -p "$scratch/directory/below" /run/skep
echo text > "$scratch/directory/file"
mount -t tmpfs tmpfs "$scratch/directory/below"
mknod "$scratch/null" c 1 3

cat > /var/lib/registry.yaml <<END
version: 0.1
log: {level: error, accesslog: {disabled: true}}
storage: {filesystem: {rootdirectory: /var/lib/registry}}
http: {addr: "127.0.0.1:5000"}
END
docker-registry serve /var/lib/registry.yaml &

if [ "$engine" = Skep ]; then
    "$skep" daemon --log-level warn &
else
    PATH=$docker/usr/sbin:$docker/usr/bin:/usr/sbin:/usr/bin:/sbin:/bin
    # The init process reaps the shims, which would otherwise use up the process ids.
    docker-init -s -- dockerd --host unix:///run/skep/skep.sock --log-level warn &
fi
