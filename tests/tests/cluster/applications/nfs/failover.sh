. /common.sh
ADDRESS=10.0.2.50
ip() { /usr/local/bin/ip "$@"; }
on() { host=$1; shift; /usr/local/bin/nsenter -t "$(cat /tmp/$host.pid)" -n -m "$@"; }

# Two gateways and a client, each in its own namespaces.
for host in 21 22 23; do
    /usr/local/bin/unshare -n -m sleep 100000 &
    echo $! >/tmp/$host.pid
    eventually grep -q sleep /proc/$!/comm
    ip link add link eth0 name lan netns $! type macvlan mode bridge
    on $host /usr/local/bin/ip address add 10.0.2.$host/24 dev lan
    on $host /usr/local/bin/ip link set lan up
    on $host /usr/local/bin/ip route add default via 10.0.2.2
done
for host in 21 22; do
    on $host sh -c '. /common.sh; start_server'
    on $host sh -c "while :; do
        EXPORT_OPTIONS=rw,no_root_squash nfs-gateway gfs01:/v01 /export 1 10.0.2.0/24 $ADDRESS/24 lan
        while sleep 1 && [ -e /tmp/fault ]; do :; done
    done" >/var/log/$host.log 2>&1 &
done
holders() {
    for it in 21 22; do
        ! grep -q " $ADDRESS\$" /proc/"$(cat /tmp/$it.pid)"/net/fib_trie || echo $it
    done
}
has_holder() { [ -n "$(holders)" ]; }
while sleep 0.1; do [ "$(holders | wc -l)" -le 1 ] || touch /tmp/duplicate; done &

mkdir /nfs /direct
mount.mortar gfs01:/v01 /direct || fail "no mount"
eventually has_holder
on 23 mount.nfs $ADDRESS:/export /nfs -o vers=3,nolock,hard,timeo=10 || fail "no NFS mount"
# The writer overwrites one block with rising numbers, so a late write would make the number fall.
on 23 sh -c 'n=100000
    while n=$((n + 1)); do
        echo $n | dd of=/nfs/counter conv=notrunc,fsync 2>/var/log/writer.log || { touch /tmp/refused; continue; }
        echo $n >/tmp/next && mv /tmp/next /tmp/acked
    done' &
eventually test -e /tmp/acked
while sleep 0.1; do
    acked=$(cat /tmp/acked)
    [ "$(cat /direct/counter)" -ge "$acked" ] || touch /tmp/late
done &

processes() {
    for it in $(pgrep -f "$2"); do
        [ "$(readlink /proc/$it/ns/net)" != "$(readlink /proc/"$(cat /tmp/$1.pid)"/ns/net)" ] || echo $it
    done
}
has_moved() { [ "$(holders)" = $((43 - old)) ]; }
has_written() { [ "$(cat /tmp/acked)" -gt $((before + 3)) ]; }
has_standby() { [ -n "$(processes $((43 - old)) '^mortar .* lock')" ]; }
for fault in $FAULTS; do
    old=$(holders)
    eventually has_standby
    sleep 2
    began=$(date +%s)
    # The old gateway must not win the lock again.
    touch /tmp/fault
    case $fault in
    stop) kill -TERM $(processes $old '^mortar .* lock') ;;
    kill-script) kill -KILL $(processes $old '^/bin/sh .*nfs-gateway') ;;
    kill-lock) kill -KILL $(processes $old '^mortar .* lock') ;;
    cut) on $old /usr/local/bin/ip link set lan down ;;
    freeze) frozen=$(processes $old 'mortar|^/bin/sh .*nfs-gateway') && kill -STOP $frozen ;;
    esac
    eventually has_moved
    before=$(cat /tmp/acked) took=$(($(date +%s) - began))
    rm /tmp/fault
    eventually has_written
    # Its mount dies at once, and its address only later.
    [ $fault != kill-lock ] || rm -f /tmp/refused
    case $fault in
    cut) on $old /usr/local/bin/ip link set lan up && on $old /usr/local/bin/ip route add default via 10.0.2.2 ;;
    freeze) kill -CONT $frozen ;;
    esac
    sleep 2
    for finding in duplicate late refused; do
        [ ! -e /tmp/$finding ] || fail "$finding, after $fault"
    done
    echo "measured: a failover after $fault takes $took s"
done
echo "all checks pass"
poweroff -f
