# Three hosts, a volume with two replicas, and a client:
#
#   docker compose -f packaging/compose.yml up
#   docker compose -f packaging/compose.yml exec client sh     # starts in the volume, at /data
#
# The files are in the volumes gfs01 and gfs02. 'down' keeps them, 'down --volumes' deletes them.

x-peer: &peer
  image: mortar
  restart: unless-stopped
  stop_grace_period: 30s
  # For trusted.* xattrs and open_by_handle_at(2).
  cap_add: [SYS_ADMIN, DAC_READ_SEARCH]

services:
  gfs01:
    <<: *peer
    build:
      context: ..
      dockerfile: packaging/Dockerfile
    hostname: gfs01
    volumes: ["gfs01:/var/lib/mortar"]
  gfs02:
    <<: *peer
    pull_policy: never
    hostname: gfs02
    depends_on: [gfs01]
    volumes: ["gfs02:/var/lib/mortar"]
  gfs03:
    <<: *peer
    pull_policy: never
    hostname: gfs03
    depends_on: [gfs01]
    volumes: ["gfs03:/var/lib/mortar"]

  # Creates the pool and the volume, and exits. It is idempotent.
  pool:
    image: mortar
    pull_policy: never
    depends_on: [gfs01, gfs02, gfs03]
    # Provides the admin socket of gfs01.
    volumes: ["gfs01:/var/lib/mortar"]
    command:
      - sh
      - -euc
      - |
        for host in gfs02 gfs03; do
            until mortar peer probe $$host; do sleep 1; done
        done
        mortar volume info v01 >/dev/null 2>&1 ||
            mortar volume create v01 replica 2 gfs01:/var/lib/mortar/v01 gfs02:/var/lib/mortar/v01
        mortar volume info v01 | grep -q Started || mortar volume start v01

  client:
    image: mortar
    pull_policy: never
    # Lists the hosts too, so that they stop after the client.
    depends_on:
      gfs01: {condition: service_started}
      gfs02: {condition: service_started}
      gfs03: {condition: service_started}
      pool: {condition: service_completed_successfully}
    restart: unless-stopped
    cap_add: [SYS_ADMIN]
    devices: [/dev/fuse]
    # Docker's default AppArmor profile denies all mounts.
    security_opt: ["apparmor:unconfined"]
    working_dir: /data
    command: mount.mortar --foreground gfs01,gfs02,gfs03:/v01 /data

volumes:
  gfs01:
  gfs02:
  gfs03:
