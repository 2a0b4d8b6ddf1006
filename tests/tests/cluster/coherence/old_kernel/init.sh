# Mounts the volume twice, runs the checks and powers off.
echo "kernel $(uname -r)"
mkdir /one /two
mount-mortar gfs01:/v01 /one -o log-file=/one.log,cpu-latency=any &&
    mount-mortar gfs01:/v01 /two -o log-file=/two.log,cpu-latency=any &&
    kernel-checks /one /two "$RECORDS" &&
    umount /one /two &&
    echo "all checks passed"
cat /one.log /two.log
poweroff -f
