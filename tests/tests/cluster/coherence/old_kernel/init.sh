#!/bin/busybox sh
# The guest's first process. It mounts the volume twice, runs the checks and powers off.
/bin/busybox --install -s /bin
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
for module in /modules/*; do
    insmod "$module"
done
# These are the fixed addresses of QEMU's user network.
ip link set eth0 up
ip address add 10.0.2.15/24 dev eth0
ip route add default via 10.0.2.2

echo "kernel $(uname -r)"
mkdir /one /two
# The kernel passes RECORDS on from its command line.
mount-mortar gfs01:/v01 /one -o log-file=/one.log,cpu-latency=any &&
    mount-mortar gfs01:/v01 /two -o log-file=/two.log,cpu-latency=any &&
    kernel-checks /one /two "$RECORDS" &&
    umount /one /two &&
    echo "all checks passed"
cat /one.log /two.log
poweroff -f
