---
# Only for the other nodes: who reaches the data path port can send packets into the overlays.
- name: Ask ufw whether it is active
  ansible.builtin.command: ufw status
  register: swarmlet_ufw
  changed_when: false
  failed_when: false
  check_mode: false
  when: swarmlet_firewall in ['auto', 'ufw']

- name: Ask firewalld whether it is active
  ansible.builtin.command: firewall-cmd --state
  register: swarmlet_firewalld
  changed_when: false
  failed_when: false
  check_mode: false
  when: swarmlet_firewall in ['auto', 'firewalld']

- name: Let the other nodes through ufw
  ansible.builtin.command:
    argv: >-
      {{ ['ufw', 'allow', 'proto', item.1.protocol, 'from', item.0, 'to', 'any']
         + (['port', item.1.port | replace('-', ':')] if item.1.port is defined else []) + ['comment', 'swarmlet'] }}
  loop: "{{ swarmlet_peers | product(swarmlet_ports) | list }}"
  loop_control:
    label: "{{ item.0 }} {{ item.1.protocol }} {{ item.1.port | default() }}"
  register: swarmlet_allowed
  changed_when: ('Skipping' not in swarmlet_allowed.stdout)
  when: swarmlet_firewall == 'ufw' or swarmlet_ufw.stdout | default('') is search('Status. active')

- name: Read whom firewalld lets through
  ansible.builtin.slurp:
    src: /etc/firewalld/policies/swarmlet.xml
  register: swarmlet_policy
  failed_when: false
  when: &with_firewalld swarmlet_firewall == 'firewalld' or swarmlet_firewalld.stdout | default('') == 'running'

- name: Let the other nodes through firewalld
  ansible.builtin.template:
    src: firewalld.xml.j2
    dest: /etc/firewalld/policies/swarmlet.xml
    mode: "0644"
  notify: Reload firewalld
  when: *with_firewalld

# Earlier versions had a zone of the other nodes, which shut out all else that they had been let in for.
- name: Remove the zone of earlier versions
  ansible.builtin.file:
    path: /etc/firewalld/zones/swarmlet.xml
    state: absent
  notify: Reload firewalld
  when: *with_firewalld
