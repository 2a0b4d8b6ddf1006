- hosts: localhost
  gather_facts: false
  tasks:
    - gluster.gluster.gluster_peer:
        nodes: [gfs01, gfs02]
    - gluster.gluster.gluster_volume:
        state: present
        name: v01
        cluster: [gfs01, gfs02]
        bricks: "{{ bricks | join(',') }}"
        replicas: 2
        rebalance: "{{ bricks | length > 1 }}"
        force: true
        directory: /
        quota: "{{ '10.0GB' if bricks | length > 1 else omit }}"
        options:
          network.ping-timeout: "10"
          nfs.disable: "on"
          performance.cache-size: 256MB
          performance.write-behind: "off"
          storage.owner-uid: "36"
    - gluster.gluster.gluster_heal_info:
        name: v01
      register: heal
      until: heal.glusterfs.heal_info | map(attribute='no_of_entries') | list == ['0', '0'] * (bricks | length)
      retries: 30
      delay: 1
    - gluster.gluster.gluster_heal_info:
        name: v01
        status_filter: rebalance
      when: bricks | length > 1
      register: run
      # The module's "status" is the column "skipped", with GlusterFS too.
      until: run.glusterfs.rebalance | map(attribute='failures') | unique == ['0']
      retries: 30
      delay: 1
