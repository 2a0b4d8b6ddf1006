# Alert rules for Prometheus. Load them with `rule_files` in prometheus.yml.
# If it watches several pools, the targets of each need their own label `pool`.
groups:
  - name: mortar
    rules:
      - alert: MortarHostDown
        expr: up{job="mortar"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "brickd on {{ $labels.instance }} does not respond"
          description: "Check 'systemctl status brickd' on that host. Clients continue on the remaining replicas."
      - alert: MortarPeerDown
        expr: mortar_peers_up < mortar_peers
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reach all peers"
          description: "'mortar peer status' lists them. Even if only a witness is down, the next failure costs the registry its quorum."
      - alert: MortarNoQuorum
        expr: mortar_registry_quorum == 0 and mortar_peers > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has lost the registry quorum"
          description: "No replica can fail over. 'mortar registry status' shows the voters."
      - alert: MortarSetWithoutPrimary
        expr: max by (pool, volume, set) (mortar_brick_primary and mortar_brick_started == 1) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Replica set {{ $labels.set }} of volume {{ $labels.volume }} has no primary"
          description: "Its files are unavailable. 'mortar volume status {{ $labels.volume }}' shows why."
      - alert: MortarConnectionsRefused
        expr: increase(mortar_connections_refused_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "brickd on {{ $labels.instance }} is refusing connections"
          description: "The brickd log shows which limit was reached."
      - alert: MortarQuarantine
        expr: mortar_brick_quarantined_entries > 0
        labels: { severity: warning }
        annotations:
          summary: "Volume {{ $labels.volume }} has quarantined files that lost their directory entries"
          description: "They are in /.mortar-quarantine-{{ $labels.set }} on the mount, accessible to root."
      - alert: MortarBadBlocks
        expr: mortar_brick_unreadable_files > 0
        labels: { severity: critical }
        annotations:
          summary: "Volume {{ $labels.volume }} has files with unreadable blocks or checksum mismatches"
          description: "'mortar volume heal {{ $labels.volume }} info' lists them."
      - alert: MortarDiskDamagesData
        expr: increase(mortar_brick_repaired_files_total[1d]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Damaged data on {{ $labels.brick }} was repaired from another replica"
          description: "Check that disk. 'mortar volume bitrot {{ $labels.volume }} scrub status' shows the counts."
      - alert: MortarCopyNotInSync
        expr: mortar_brick_in_sync == 0 and mortar_brick_started == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.brick }} of volume {{ $labels.volume }} is out of sync"
          description: "'mortar volume status {{ $labels.volume }}' shows why. Do not stop another host until it is healed."
      - alert: MortarSplitBrain
        expr: mortar_brick_split_brain_entries > 0
        labels: { severity: critical }
        annotations:
          summary: "Volume {{ $labels.volume }} has files in split-brain"
          description: "'mortar volume heal {{ $labels.volume }} info split-brain' lists them."
      - alert: MortarDiskNearlyFull
        expr: (mortar_brick_disk_free_bytes - mortar_brick_disk_reserved_bytes) / (mortar_brick_disk_size_bytes > 0) < 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.brick }} has less than 10 % free space"
          description: "Remove files, or expand volume {{ $labels.volume }} with 'mortar volume add-brick'."
      - alert: MortarInodesNearlyUsed
        expr: mortar_brick_disk_inodes_free / (mortar_brick_disk_inodes > 0) < 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.brick }} has less than 5 % free inodes"
          description: "File creation fails when the inodes run out. Each file uses one or two inodes."
      - alert: MortarQuotaNearlyFull
        expr: sum by (pool, volume, path, resource) (mortar_quota_used) >= max by (pool, volume, path, resource) (mortar_quota_soft_limit)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.path }} in volume {{ $labels.volume }} has reached its soft limit on {{ $labels.resource }}"
          description: "Writes fail at the hard limit. Remove files, or raise it with 'mortar volume quota {{ $labels.volume }}'."

      - alert: MortarQuotaNotEnforced
        expr: max by (pool, volume) (mortar_quotas_unenforced) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A quota of volume {{ $labels.volume }} limits nothing, because its directory was removed"
          description: "'mortar doctor' names it. Set its limit again, or remove it."

      - alert: MortarSnapshotScheduleFails
        expr: max by (pool, volume) (mortar_snapshot_schedules_failing) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A snapshot schedule of volume {{ $labels.volume }} fails"
          description: "'mortar snapshot schedule list {{ $labels.volume }}' gives the cause and the cure."

      - alert: MortarScheduleOverLimit
        expr: max by (pool, volume) (mortar_snapshot_schedules_over_limit) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A snapshot schedule of volume {{ $labels.volume }} exceeds its limit of space"
          description: "Deleting its snapshots that are older than a day would not be enough. See 'mortar snapshot status volume {{ $labels.volume }}'."

      - alert: MortarSnapshotsFillDisk
        expr: min by (pool, volume) ((mortar_brick_disk_free_bytes - mortar_brick_disk_reserved_bytes) / (mortar_brick_disk_size_bytes > 0)) < 0.15 and sum by (pool, volume) (mortar_snapshot_bytes) > 0.01 * min by (pool, volume) (mortar_brick_disk_size_bytes > 0)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Snapshots are filling a disk of volume {{ $labels.volume }}"
          description: "Removing files frees nothing. See 'mortar snapshot status volume {{ $labels.volume }}', and delete the oldest snapshots."

      - alert: MortarSnapshotDamaged
        expr: max by (pool, volume) (mortar_snapshots_damaged) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Volume {{ $labels.volume }} has damaged snapshots"
          description: "'mortar snapshot list {{ $labels.volume }}' names them. Copy what you need, delete them, and take a new one."

      - alert: MortarRestoreStalled
        expr: max by (pool, volume) (mortar_snapshot_jobs_stalled) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A restore or clone in volume {{ $labels.volume }} is stalled"
          description: "'mortar snapshot jobs' gives the cause. To give up, run 'mortar snapshot abort {{ $labels.volume }}'."

      - alert: MortarSecondaryBehind
        expr: min by (pool, volume, other) (mortar_geo_age_seconds - 2 * mortar_geo_interval_seconds) > 600 or min by (pool, volume, other) (mortar_geo_behind) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The secondary's data is old, between {{ $labels.volume }} and {{ $labels.other }}"
          description: "'mortar volume geo-replication {{ $labels.volume }} status detail' gives the cause, and the space that the session keeps."

      - alert: MortarGeoReplicationStalled
        expr: max by (pool, volume, other) (avg_over_time(mortar_geo_stalled[10m])) > 0.5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Geo-replication between {{ $labels.volume }} and {{ $labels.other }} is stalled"
          description: "'mortar volume geo-replication {{ $labels.volume }} status' gives the cause and the cure."
