# Installs the NFS server and client, fsx and the gateway script into the working directory, which becomes the
# guest's root.
here=$(dirname "$0")
mkdir -p run tmp var/log var/lib/nfs usr/local/bin
ln -s ../run var/run
for name in exportfs rpc.mountd rpc.nfsd rpcbind mount.nfs fsx ip arping unshare nsenter flock setpriv pgrep pkill; do
    cp -L "$(command -v $name)" usr/local/bin/
done
cp -L /etc/netconfig /etc/services /etc/protocols /etc/rpc etc/
cp "$MORTAR" "$here/../../../../../packaging/nfs-gateway" usr/local/bin/
ln -s mortar usr/local/bin/mount.mortar
rm bin/mount-mortar
printf 'root:x:0:0::/:/bin/sh\n_rpc:x:100:100::/:/bin/false\n' >etc/passwd
echo root:x:0: >etc/group
: >etc/exports
printf '%s: files\n' hosts passwd group services protocols rpc >etc/nsswitch.conf
cp "$here/common.sh" .
