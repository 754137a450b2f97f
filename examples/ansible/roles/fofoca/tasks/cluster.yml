- name: Wait until the node has joined
  ansible.builtin.command: fofoca node ls --json
  register: fofoca_nodes
  # Only the first seed may be alone.
  until: >-
    fofoca_nodes.rc == 0
    and (fofoca_nodes.stdout | from_json | length > 1 or inventory_hostname == fofoca_seed_hosts[0])
  retries: 30
  delay: 5
  changed_when: false

# This keeps the play from restarting the next agent too early.
- name: Wait until a highly available cluster tolerates a failure
  ansible.builtin.command: fofoca cluster --json
  register: fofoca_cluster
  until: >-
    fofoca_cluster.rc == 0
    and (not (fofoca_cluster.stdout | from_json).protected
    or (fofoca_cluster.stdout | from_json).hosts_that_may_be_lost > 0)
  retries: 60
  delay: 5
  changed_when: false

- name: Enable high availability
  ansible.builtin.command: fofoca cluster enable-ha
  register: fofoca_enabled
  until: fofoca_enabled is succeeded
  retries: 5
  delay: 10
  when:
    - inventory_hostname == ansible_play_batch[-1]
    - fofoca_high_availability | bool
    - fofoca_nodes.stdout | from_json | length >= 3 or ansible_play_batch | length >= 3
    - not (fofoca_cluster.stdout | from_json).decided
