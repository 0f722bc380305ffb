---
# Fails unless the managers and this node are in the swarm of `swarmlet_seed`, or in none. Needs seed.yml and info.yml.
- name: List the nodes of the swarm
  ansible.builtin.command: swarmlet node ls --quiet
  delegate_to: "{{ swarmlet_seed }}"
  run_once: true
  register: swarmlet_known
  changed_when: false
  check_mode: false

# This stops all hosts, since nothing tells which of two swarms they should join.
- name: Be sure that no manager has another swarm
  ansible.builtin.assert:
    that: (item.stdout | from_json).Swarm.NodeID in swarmlet_known.stdout_lines
    quiet: true
    fail_msg: >-
      {{ item.item }} is not in the swarm of {{ swarmlet_seed }}. "swarmlet node ls" on each shows its swarm. Run
      "swarmlet swarm leave --force" on the one whose swarm you give up, with its services and secrets, and then
      site.yml again.
  loop: "{{ swarmlet_asked.results | selectattr('item', 'in', swarmlet_answering) | list }}"
  loop_control:
    label: "{{ item.item }}"
  run_once: true

- name: Be sure that this node is a member, or free to join
  ansible.builtin.assert:
    that: >-
      swarmlet_node.Swarm.LocalNodeState == 'inactive'
      or (swarmlet_node.Swarm.LocalNodeState != 'error' and swarmlet_node.Swarm.NodeID in swarmlet_known.stdout_lines)
    quiet: true
    fail_msg: >-
      {{ inventory_hostname }} is not in the swarm of {{ swarmlet_seed }}:
      {{ swarmlet_node.Swarm.Error | default('') or 'it is in another swarm, or was removed' }}.
      To let it join, run "swarmlet swarm leave --force" on {{ inventory_hostname }}, and then site.yml again.
