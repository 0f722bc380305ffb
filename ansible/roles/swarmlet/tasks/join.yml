---
# Makes this node a member with `swarmlet_role`. `swarmlet_seed` is a manager of the swarm.
- name: Ask the daemon what it is
  ansible.builtin.include_tasks: info.yml

- name: Check that there is one swarm, and no host in another
  ansible.builtin.include_tasks: one_swarm.yml
  when:
    - swarmlet_seed != ''
    # A dry run has only pretended to make the swarm.
    - not ansible_check_mode or swarmlet_answering | length > 0

- name: Join
  when:
    - swarmlet_node.Swarm.LocalNodeState == 'inactive'
    # A dry run has made no swarm to join.
    - swarmlet_seed != ''
  block:
    # Neither the token nor what was given it is ever shown: what failed is said below.
    - name: Fetch the token of the role
      ansible.builtin.command: "swarmlet swarm join-token --quiet {{ swarmlet_role }}"
      register: swarmlet_token
      # Ansible wants a host also of a task that it skips, and a dry run has made no swarm.
      delegate_to: "{{ swarmlet_seed or inventory_hostname }}"
      changed_when: false
      no_log: true

    - name: Join the swarm
      ansible.builtin.command:
        argv: [swarmlet, swarm, join, --token, "-", "{{ hostvars[swarmlet_seed].swarmlet_address }}"]
        stdin: "{{ swarmlet_token.stdout | default('') }}"
      register: swarmlet_joined
      # One at a time: the managers take in one after the other.
      throttle: 1
      changed_when: true
      failed_when: false
      no_log: true

    - name: Say why it could not join
      ansible.builtin.fail:
        msg: "{{ swarmlet_joined.stderr }}"
      when: swarmlet_joined.rc | default(0) != 0

    - name: Learn the node's id
      ansible.builtin.include_tasks: info.yml

- name: Change the role of a node that has the other one
  ansible.builtin.command: "swarmlet node update --role {{ swarmlet_role }} {{ swarmlet_node.Swarm.NodeID }}"
  delegate_to: "{{ swarmlet_seed or inventory_hostname }}"
  throttle: 1
  changed_when: true
  when:
    - swarmlet_node.Swarm.LocalNodeState == 'active'
    - swarmlet_node.Swarm.ControlAvailable != (swarmlet_role == 'manager')

- name: Label the node
  ansible.builtin.include_tasks: labels.yml
  vars:
    swarmlet_asked_manager: "{{ inventory_hostname if swarmlet_role == 'manager' else swarmlet_seed }}"
  when:
    - swarmlet_labels | length > 0
    - swarmlet_node.Swarm.LocalNodeState == 'active'
