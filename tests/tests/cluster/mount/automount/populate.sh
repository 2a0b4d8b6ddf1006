# Installs systemd, autofs and the client into the working directory, which becomes the guest's root.
repository=$(dirname "$0")/../../../../..
mkdir -p sbin run tmp var/log etc/systemd/system etc/systemd/system-generators
ln -s ../run var/run
cp --parents -L /lib/systemd/systemd /lib/systemd/system-generators/systemd-fstab-generator /usr/sbin/automount \
    /bin/mount /bin/umount /usr/bin/mount /usr/bin/umount /etc/os-release /lib/systemd/system/local-fs.target \
    /usr/lib/*/autofs/lookup_file*.so /usr/lib/*/autofs/parse_*.so /usr/lib/*/autofs/mount_*.so .
# Later releases of systemd have this program, and look only below /usr.
[ ! -e /usr/lib/systemd/systemd-executor ] || cp --parents /usr/lib/systemd/systemd-executor \
    /usr/lib/systemd/system-generators/systemd-fstab-generator /usr/lib/systemd/system/local-fs.target .
cp "$repository/packaging/mortar-fstab-generator" etc/systemd/system-generators/
ln -s ../bin/mount-mortar sbin/mount.mortar
ln -s ../bin/mount-mortar sbin/mount.glusterfs
echo 0123456789abcdef0123456789abcdef >etc/machine-id
echo root:x:0:0::/:/bin/sh >etc/passwd
echo root:x:0: >etc/group
printf 'automount: files\nhosts: files\n' >etc/nsswitch.conf

cat >etc/fstab <<EOF
gfs01:/v01 /plain mortar defaults 0 0
gfs01:/missing /missing mortar defaults 0 0
gfs01:/v01 /gluster glusterfs defaults,acl,backup-volfile-servers=gfs01 0 0
gfs01:/v01 /lazy mortar noauto,x-systemd.automount 0 0
EOF
echo '/auto /etc/auto.mortar' >etc/auto.master
echo 'v01 -fstype=mortar gfs01:/v01' >etc/auto.mortar

cat >check <<'EOF'
/usr/sbin/automount
for point in plain gluster lazy auto/v01; do
    timeout 60 sh -c "echo $point >>/$point/log"
done
grep -q '/gluster fuse.glusterfs' /proc/mounts && echo written through: $(cat /plain/log)
cat /proc/mounts /var/log/mortar/*
poweroff -f
EOF

cd etc/systemd/system
# unit NAME DEPENDENCIES [COMMAND]
unit() {
    printf "[Unit]\nDefaultDependencies=no\n$2\n" >"$1"
    [ -z "${3:-}" ] || printf '[Service]\nType=oneshot\nRemainAfterExit=yes\nStandardOutput=tty\nExecStart=/bin/sh -c "%s"\n' "$3" >>"$1"
}
unit network.service 'Requires=local-fs.target\nAfter=local-fs.target' 'ip link set eth0 up; ip route add default via 10.0.2.2'
unit network-online.target 'Requires=network.service\nAfter=network.service'
unit remote-fs.target ''
unit check.service 'Wants=remote-fs.target\nRequires=local-fs.target\nAfter=plain.mount gluster.mount lazy.automount' 'sh /check'
unit default.target 'Wants=check.service'
unit emergency.target 'Wants=emergency.service'
unit emergency.service '' 'echo emergency mode; poweroff -f'
