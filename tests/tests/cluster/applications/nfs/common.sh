# Functions for the scripts that run in the guest.
export PATH=/usr/local/bin:/bin
set -u

fail() {
    echo "FAILED: $*"
    tail -n 20 /var/log/*.log /var/log/mortar/*
    poweroff -f
}

# Runs a command until it succeeds, for up to two minutes.
eventually() {
    for _ in $(seq 600); do
        "$@" && return
        sleep 0.2
    done
    fail "waited in vain for: $*"
}

# Starts the kernel's NFS server in the current network and mount namespaces.
start_server() {
    /usr/local/bin/ip link set lo up
    mount -t tmpfs tmpfs /run && mount -t tmpfs tmpfs /var/lib/nfs && mount -t nfsd nfsd /proc/fs/nfsd || fail "no nfsd"
    mkdir -p /run/rpcbind /var/lib/nfs/v4recovery
    touch /var/lib/nfs/etab /var/lib/nfs/rmtab
    rpcbind && rpc.mountd && rpc.nfsd --grace-time 10 4 || fail "the NFS server does not start"
}
