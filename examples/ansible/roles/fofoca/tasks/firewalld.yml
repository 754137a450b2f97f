- name: Detect firewalld
  ansible.builtin.command: systemctl is-active firewalld
  register: fofoca_firewalld
  changed_when: false
  failed_when: false
  check_mode: false

- name: Write the zone and the policies
  ansible.builtin.template:
    src: "{{ item.template }}"
    dest: /etc/firewalld/{{ item.path }}
    mode: "644"
  loop:
    - {template: zone.xml.j2, path: zones/fofoca.xml}
    - {template: containers.xml.j2, path: policies/to-fofoca.xml}
    - {template: nodes.xml.j2, path: policies/fofoca-nodes.xml}
  when: fofoca_firewalld.rc == 0
  register: fofoca_firewall_files

- name: Reload firewalld
  ansible.builtin.command: firewall-cmd --reload
  when: fofoca_firewall_files is changed
