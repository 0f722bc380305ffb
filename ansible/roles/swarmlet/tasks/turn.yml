---
# Puts the nodes that `upgrade` has to do in the group swarmlet_due, in their order.
- name: Ask the daemon what it is
  ansible.builtin.include_tasks: info.yml

- name: See which release runs
  ansible.builtin.stat:
    path: "{{ swarmlet_directory }}/current"
  register: swarmlet_current

# pip takes 0.3.0+1.gabcdef0 for 0.3.0. In a dry run, only the name is there.
- name: Ask the new release for its version
  ansible.builtin.command:
    argv: ["{{ swarmlet_directory }}/releases/{{ swarmlet_release }}/bin/swarmlet", --version]
  register: swarmlet_new
  changed_when: false
  failed_when: not ansible_check_mode and swarmlet_new.rc != 0
  check_mode: false

- name: Describe the upgrade of this node
  ansible.builtin.set_fact:
    swarmlet_turn:
      name: "{{ inventory_hostname }}"
      node: "{{ swarmlet_node.Swarm.NodeID }}"
      version: "{{ (swarmlet_new.stdout | default('', true) or swarmlet_release.split('-')[0]).split()[-1] }}"
      is_current: "{{ swarmlet_current.stat.lnk_source | basename == swarmlet_release }}"
      may_downgrade: "{{ swarmlet_allow_downgrade | bool }}"

- name: Find the managers that answer
  ansible.builtin.include_tasks: seed.yml

- name: Plan once for all hosts
  run_once: true
  block:
    - name: Refuse a downgrade or nodes that are too old, and put the nodes in order
      ansible.builtin.import_tasks: step.yml
      vars:
        swarmlet_step: [plan, "{{ ansible_play_hosts | map('extract', hostvars, 'swarmlet_turn') | list | to_json | b64encode }}"]

    - name: Group the nodes that are due
      ansible.builtin.add_host:
        name: "{{ item }}"
        groups: swarmlet_due
      loop: "{{ swarmlet_step_result.stdout_lines | last | from_json }}"
      changed_when: false
