- name: Copy the package
  ansible.builtin.copy:
    src: "{{ fofoca_package }}"
    dest: /var/cache/fofoca{{ fofoca_package | splitext | last }}
    mode: "644"

- name: Install the .deb
  ansible.builtin.apt:
    deb: /var/cache/fofoca.deb
  when: fofoca_package.endswith('.deb')
  register: fofoca_deb

- name: Install the .rpm
  ansible.builtin.dnf:
    name: /var/cache/fofoca.rpm
    disable_gpg_check: true  # `make packages` does not sign it.
  when: fofoca_package.endswith('.rpm')
  register: fofoca_rpm

- name: Check the host
  ansible.builtin.command: fofoca node check
  changed_when: false
  when: fofoca_deb is changed or fofoca_rpm is changed

- name: Start the agent
  ansible.builtin.systemd:
    name: fofoca
    enabled: true
    state: started

- name: Install sbatch and the other Slurm commands
  ansible.builtin.command:
    cmd: fofoca slurm install /usr/local/bin
    creates: /usr/local/bin/sbatch
  when: fofoca_slurm_commands | bool
