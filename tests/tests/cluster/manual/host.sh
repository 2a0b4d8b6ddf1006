#!/bin/bash
# Turns a host of the harness into a fresh Debian machine, and keeps its namespaces alive:
#
#   host.sh NAME DIRECTORY PROGRAMS SOURCE
#
# The host gets private system directories, a blank /dev/sdb, and stand-ins for apt and systemctl.
set -eu
name=$1 dir=$2 programs=$3 source=$4
mount --make-rprivate /
hostname "$name"

cp /etc/hosts "$dir/hosts"
for system in etc usr var; do
    mkdir -p "$dir/$system" "$dir/$system.work"
    mount -t overlay overlay -o "lowerdir=/$system,upperdir=$dir/$system,workdir=$dir/$system.work" "/$system"
done
cp --remove-destination "$dir/hosts" /etc/hosts
: >/etc/fstab
# An installation on the real machine must not show through.
mkdir -p /var/lib/mortar
mount -t tmpfs tmpfs /var/lib/mortar

# The page's commands create directories at the top, so the host needs a root of its own. It has
# no other disk of the real machine in /dev.
root=$dir/root
mkdir -p "$root"/{dev,mnt,proc,root,run,sys,tmp,etc,usr,var,.programs,.source}
for system in etc usr var proc sys; do mount --rbind "/$system" "$root/$system"; done
for link in /bin /lib* /sbin; do
    if [[ -L $link ]]; then
        cp -P "$link" "$root"
    else
        mkdir "$root$link" "$dir$link" "$dir$link.work"
        mount -t overlay overlay -o "lowerdir=$link,upperdir=$dir$link,workdir=$dir$link.work" "$root$link"
    fi
done
mount --bind "$programs" "$root/.programs"
mount --bind "$source" "$root/.source"
cp -a /dev/{fuse,null,random,urandom,zero} "$root/dev"
truncate -s 8G "$dir/sdb"
loop=$(losetup --find --show "$dir/sdb")
# While it is open, detaching only marks the device, which then disappears with the host.
exec 9<"$loop"
losetup --detach "$loop"
cp -a "$loop" "$root/dev/sdb"

touch "$root/root/mortar_0_all.deb"
install -D -m 755 /dev/stdin /usr/local/sbin/apt <<'END'
#!/bin/sh -e
[ "$1" = install ] && [ -f "$2" ]
BUILD=/.programs exec /.source/packaging/install.sh
END
install -m 755 /dev/stdin /usr/local/sbin/systemctl <<'END'
#!/bin/sh -e
case $* in
# This also stands in for udev, without which mount(8) finds no label.
daemon-reload) blkid /dev/sdb >/dev/null || : ;;
'enable --now brickd')
    $(sed -n 's/^ExecStart=//p' /usr/lib/systemd/system/brickd.service) >/root/brickd.log 2>&1 &
    echo $! >/run/brickd.pid
    until mortar peer status >/dev/null 2>&1; do kill -0 $!; sleep 0.1; done
    ;;
'kill --signal='*' brickd') kill -"${2#*=}" "$(cat /run/brickd.pid)" ;;
*) echo "the stand-in for systemctl lacks: $*" && false ;;
esac
END

mount --rbind "$root" "$root"
cd "$root"
pivot_root . tmp
umount --lazy /tmp
touch /run/ready
exec sleep infinity
