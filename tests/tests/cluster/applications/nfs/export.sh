. /common.sh
start_server
mkdir -p /export /other /nfs3 /nfs4.2
mount.mortar gfs01,gfs02:/v01 /export && mount.mortar gfs01,gfs02:/v01 /other || fail "no mount"
exportfs -o rw,no_subtree_check,no_root_squash,insecure,fsid=0 127.0.0.1:/export || fail "no export"
mount.nfs 127.0.0.1:/export /nfs3 -o vers=3,nolock || fail "no mount of NFSv3"
mount.nfs 127.0.0.1:/ /nfs4.2 -o vers=4.2 || fail "no mount of NFSv4.2"

# The test kills a primary whenever the file 'kill' appears, and then removes it.
for version in 3 4.2; do
    fsx -N $OPERATIONS -S 1 -P /tmp /nfs$version/fsx-$version >/var/log/fsx.log 2>&1 &
    run=$! kills=0
    eventually test -s /other/fsx-$version
    while kill -0 $run 2>/dev/null; do
        touch /other/kill
        eventually test ! -e /other/kill
        pkill -KILL -f 'mount.mortar .* /export' || fail "no client to kill"
        kill -0 $run 2>/dev/null && kills=$((kills + 1))
        sleep 2
    done
    wait $run && [ $kills -gt 0 ] || fail "fsx over NFSv$version, after $kills kills"
    echo "fsx passes over NFSv$version with $kills kills"
done

as() { /usr/local/bin/setpriv --reuid "$1" --regid "$1" --clear-groups sh -c "$2" 2>/dev/null; }
mkdir -m 1777 /other/home
for point in /nfs3 /nfs4.2; do
    as 1000 "umask 077; echo own >$point/home/file && cat $point/home/file >/dev/null" || fail "the owner is refused"
    as 1001 "cat $point/home/file" || as 1001 "rm -f $point/home/file" && fail "another user is admitted"
    as 1000 "rm $point/home/file"
done

exec 8>/nfs4.2/locked
/usr/local/bin/flock 8 || fail "no NFSv4 lock"
mount.mortar gfs01,gfs02:/v01 /other
grep -q POSIX /proc/locks && mortar --host gfs01 volume status v01 locks | grep -q locked || fail "the bricks lack the NFSv4 lock"
exec 8>&-

echo before >/nfs3/open
exec 8>>/nfs3/open
umount /nfs4.2
exportfs -u 127.0.0.1:/export && exportfs -o rw,no_subtree_check,no_root_squash,insecure,fsid=0 127.0.0.1:/other
exportfs -f
echo 3 >/proc/sys/vm/drop_caches
echo after >&8 && exec 8>&- && [ "$(echo $(cat /export/open))" = "before after" ] || fail "an open file has gone stale"
echo "all checks pass"
poweroff -f
