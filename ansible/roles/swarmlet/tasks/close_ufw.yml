---
# Deletes rules of firewall.yml on `swarmlet_ufw_host`: all on the removed node, and elsewhere those that admit it.
- name: List the rules of ufw
  ansible.builtin.command: ufw show added
  delegate_to: "{{ swarmlet_ufw_host }}"
  register: swarmlet_rules
  changed_when: false
  check_mode: false
  failed_when: false
  ignore_unreachable: true

- name: Delete the rules of ufw
  ansible.builtin.command: "ufw delete {{ item.0 }}"
  delegate_to: "{{ swarmlet_ufw_host }}"
  loop: >-
    {{ swarmlet_rules.stdout | default('') | regex_findall("(?m)^ufw (allow from ([^ ]+) .*) comment 'swarmlet'$") }}
  changed_when: true
  when: swarmlet_ufw_host == inventory_hostname or item.1 in swarmlet_own_addresses
  vars:
    swarmlet_own_addresses:
      - "{{ swarmlet_address }}"
      - "{{ ansible_facts[swarmlet_data_path_addr | replace('-', '_')].ipv4.address | default(swarmlet_data_path_addr) }}"
