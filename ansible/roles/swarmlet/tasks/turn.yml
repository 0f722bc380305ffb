---
# Puts the nodes that `upgrade` has to do in the group swarmlet_due, in their order. Needs distribute.yml.
- name: Ask the daemon what it is
  ansible.builtin.include_tasks: info.yml

- name: Find the managers that answer, now that dead ones have started
  ansible.builtin.include_tasks: seed.yml
  when: swarmlet_reinstalled != []

- name: Describe the upgrade of this node
  ansible.builtin.set_fact:
    swarmlet_turn:
      name: "{{ inventory_hostname }}"
      node: "{{ swarmlet_node.Swarm.NodeID }}"
      version: "{{ swarmlet_new_version }}"
      is_current: "{{ swarmlet_selected == swarmlet_release or inventory_hostname in swarmlet_reinstalled }}"
      is_reinstalled: "{{ inventory_hostname in swarmlet_reinstalled }}"
      may_downgrade: "{{ swarmlet_allow_downgrade | bool }}"
    # Who is asked of this node while its own daemon restarts.
    swarmlet_witness: >-
      {{ swarmlet_answering | select('in', swarmlet_recipients) | reject('equalto', inventory_hostname)
         | first | default(inventory_hostname) }}

- name: Plan once for all hosts
  run_once: true
  vars:
    swarmlet_turns: "{{ ansible_play_hosts | map('extract', hostvars, 'swarmlet_turn') | list }}"
    # A dry run has neither sent the release nor started a daemon.
    swarmlet_can_plan: >-
      {{ not ansible_check_mode or (hostvars[swarmlet_witness].swarmlet_missing == [] and swarmlet_reinstalled == []) }}
  block:
    - name: Refuse a downgrade or nodes that are too old, and put the nodes in order
      ansible.builtin.import_tasks: step.yml
      vars:
        swarmlet_step: [plan, "{{ swarmlet_turns | to_json | b64encode }}"]
      when: swarmlet_can_plan

    - name: Say what this dry run leaves out
      ansible.builtin.debug:
        msg: Only a real run checks the nodes' versions, and finds their order.
      when: not swarmlet_can_plan

    - name: Group the nodes that are due
      ansible.builtin.add_host:
        name: "{{ item }}"
        groups: swarmlet_due
      loop: >-
        {{ swarmlet_step_result.stdout_lines | last | from_json if swarmlet_can_plan
           else swarmlet_turns | rejectattr('is_current') | map(attribute='name') | list }}
      changed_when: false
