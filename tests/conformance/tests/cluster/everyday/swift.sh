#!/bin/sh
# Runs OpenStack Swift with its S3 API on port 8080, in the folder $1. The key is test:backup, its secret testing.
mkdir -p "$1/disks/one" /etc/swift
cd "$1"
printf '[swift-hash]\nswift_hash_path_suffix = test\n' >/etc/swift/swift.conf
common="[DEFAULT]
user = root
workers = 0
swift_dir = $1
devices = $1/disks
mount_check = false"
port=6200
for kind in object container account; do
  /usr/bin/python3 -c "
from array import array
from swift.common.ring import RingData
device = dict(id=0, region=1, zone=1, ip='127.0.0.1', port=$port, device='one')
RingData([array('H', [0, 0])], [device], 31).save('$kind.ring.gz')" &
  cat >$kind.conf <<END
$common
bind_port = $port
[pipeline:main]
pipeline = $kind-server
[app:$kind-server]
use = egg:swift#$kind
END
  port=$((port + 1))
done
wait
cat >proxy.conf <<END
$common
bind_port = 8080
[pipeline:main]
pipeline = cache s3api tempauth slo proxy-server
[app:proxy-server]
use = egg:swift#proxy
account_autocreate = true
[filter:tempauth]
use = egg:swift#tempauth
user_test_backup = testing .admin
[filter:cache]
use = egg:swift#memcache
[filter:s3api]
use = egg:swift#s3api
[filter:slo]
use = egg:swift#slo
END
for kind in object container account proxy; do
  swift-$kind-server --verbose $kind.conf >$kind.log 2>&1 &
done
wait
