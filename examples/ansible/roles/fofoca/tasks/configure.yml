- name: Require a cluster key
  ansible.builtin.assert:
    that: fofoca_cluster_key | default('') is match('[A-Za-z0-9+/]{43}=$')
    fail_msg: Set fofoca_cluster_key to the output of `openssl rand -base64 32`.
    quiet: true

- name: Create the configuration directory
  ansible.builtin.file:
    path: /etc/fofoca
    state: directory
    mode: "750"

- name: Read the host's keys
  ansible.builtin.command: grep -v '^#' /etc/fofoca/cluster.key
  register: fofoca_host_keys
  changed_when: false
  failed_when: false
  check_mode: false
  no_log: true

- name: Refuse to replace another key
  ansible.builtin.assert:
    that: fofoca_host_keys.stdout == '' or fofoca_cluster_key | trim in fofoca_host_keys.stdout
    fail_msg: >-
      /etc/fofoca/cluster.key has another key, which protects this host's data.
      After a key rotation, update fofoca_cluster_key. To discard the data, uninstall Fofoca and delete the key.
    quiet: true

- name: Write the cluster key
  ansible.builtin.copy:
    content: "{{ fofoca_cluster_key | trim }}\n"
    dest: /etc/fofoca/cluster.key
    mode: "600"
  when: fofoca_host_keys.stdout == ''
  no_log: true
  diff: false

- name: Detect an earlier installation
  ansible.builtin.stat:
    path: /usr/bin/fofoca
  register: fofoca_program

- name: Write agent.toml
  ansible.builtin.template:
    src: agent.toml.j2
    dest: /etc/fofoca/agent.toml
    mode: "644"
    validate: "{{ 'fofoca agent --check --config %s' if fofoca_program.stat.exists else omit }}"
  register: fofoca_config

# A handler would be lost if a later task failed, and the next run would not notice the change.
- name: Restart the agent
  ansible.builtin.systemd:
    name: fofoca
    state: restarted
  when: fofoca_config is changed and fofoca_program.stat.exists
