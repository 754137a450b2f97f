- name: Install or upgrade Fofoca
  hosts: fofoca
  become: true
  gather_subset: ["!all", "!min", pkg_mgr]
  serial: "{{ fofoca_batch | default(1) }}"
  any_errors_fatal: true
  roles:
    - fofoca
