fofoca:
  hosts:
    n1:
      ansible_host: 192.168.1.11
      fofoca_labels: {pool: batch}
    n2:
      ansible_host: 192.168.1.12
      fofoca_labels: {pool: batch}
    n3:
      ansible_host: 192.168.1.13
      fofoca_labels: {pool: bigmem}
  vars:
    fofoca_nodes_network: 192.168.1.0/24
    fofoca_package: "fofoca.{{ 'deb' if ansible_facts.pkg_mgr == 'apt' else 'rpm' }}"
