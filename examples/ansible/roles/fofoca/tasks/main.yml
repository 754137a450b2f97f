# The package starts the agent. With the firewall and the configuration in place, it joins at its first start.
- name: Open the firewall
  ansible.builtin.import_tasks: firewalld.yml

- name: Configure the agent
  ansible.builtin.import_tasks: configure.yml

- name: Install the package
  ansible.builtin.import_tasks: install.yml

- name: Complete the cluster
  ansible.builtin.import_tasks: cluster.yml
  when: not ansible_check_mode
