# Alert rules for Prometheus. Load them with `rule_files` in prometheus.yml.
groups:
  - name: mortar
    rules:
      - alert: MortarHostDown
        expr: up{job="mortar"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "brickd on {{ $labels.instance }} does not answer"
          description: "Look at 'systemctl status brickd' there. Programs go on with the other copies."
      - alert: MortarPeerDown
        expr: mortar_peers_up < mortar_peers
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reach all peers"
          description: "'mortar peer status' names them. Without a witness, the next failure stops the registry."
      - alert: MortarNoQuorum
        expr: mortar_registry_quorum == 0 and mortar_peers > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} reaches no majority of the registry"
          description: "No replica can fail over. 'mortar registry status' shows the voters."
      - alert: MortarSetWithoutPrimary
        expr: max by (volume, set) (mortar_brick_primary and mortar_brick_started == 1) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Replica set {{ $labels.set }} of volume {{ $labels.volume }} has no primary"
          description: "Its files are unavailable. 'mortar volume status {{ $labels.volume }}' says why."
      - alert: MortarConnectionsRefused
        expr: increase(mortar_connections_refused_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "brickd on {{ $labels.instance }} refuses connections"
          description: "Its log says which limit was reached."
      - alert: MortarQuarantine
        expr: mortar_brick_quarantined_entries > 0
        labels: { severity: warning }
        annotations:
          summary: "Volume {{ $labels.volume }} has files that lost their names"
          description: "Root finds them in /.mortar-quarantine-{{ $labels.set }} of the mount."
      - alert: MortarBadBlocks
        expr: mortar_brick_unreadable_files > 0
        labels: { severity: critical }
        annotations:
          summary: "Volume {{ $labels.volume }} has files with unreadable blocks or wrong checksums"
          description: "'mortar volume heal {{ $labels.volume }} info' lists them."
      - alert: MortarCopyNotInSync
        expr: mortar_brick_in_sync == 0 and mortar_brick_started == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.brick }} of volume {{ $labels.volume }} lacks changes"
          description: "'mortar volume status {{ $labels.volume }}' says why. Do not stop another host until it is healed."
      - alert: MortarSplitBrain
        expr: mortar_brick_split_brain_entries > 0
        labels: { severity: critical }
        annotations:
          summary: "Volume {{ $labels.volume }} has files in conflict"
          description: "'mortar volume heal {{ $labels.volume }} info split-brain' lists them."
      - alert: MortarDiskNearlyFull
        expr: mortar_brick_disk_free_bytes / (mortar_brick_disk_size_bytes > 0) < 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.brick }} has less than 10 % free"
          description: "Remove files, or give volume {{ $labels.volume }} more bricks with 'mortar volume add-brick'."
      - alert: MortarInodesNearlyUsed
        expr: mortar_brick_disk_inodes_free / (mortar_brick_disk_inodes > 0) < 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.brick }} has few free inodes"
          description: "No file can be made when none is left. Each file takes one or two."
