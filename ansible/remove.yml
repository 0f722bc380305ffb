---
# Takes nodes out of the swarm and Swarmlet off their hosts; the engine stays.
#   ansible-playbook remove.yml -e confirm=yes --limit worker2    one node
#   ansible-playbook remove.yml -e confirm=yes                    the whole swarm, with all its state
- name: Check the removal before anything changes
  hosts: managers:workers
  gather_facts: false
  tasks:
    - name: Be sure that this is wanted
      ansible.builtin.assert:
        that: confirm | default(false) | bool
        quiet: true
        fail_msg: "This removes {{ ansible_play_hosts_all | join(', ') }}: add -e confirm=yes if it is wanted."

    # The later plays each see only one group.
    - name: Note the nodes that stay
      ansible.builtin.set_fact:
        swarmlet_remaining: "{{ (groups['managers'] + groups['workers'] | default([])) | difference(ansible_play_hosts_all) }}"

    - name: Be sure that a manager stays with them
      ansible.builtin.assert:
        that: swarmlet_remaining == [] or swarmlet_remaining | intersect(groups['managers']) != []
        quiet: true
        fail_msg: >-
          {{ swarmlet_remaining | sort | join(', ') }} would be left without a manager, and the swarm's services and
          secrets would be lost. First move a worker to "managers" in the inventory, and run site.yml. To remove the
          whole swarm, leave out --limit.

- name: Remove the workers
  hosts: workers
  become: true
  serial: 1
  tasks: &remove
    - name: Remove the node
      ansible.builtin.include_role:
        name: swarmlet
        tasks_from: remove

- name: Remove the managers
  hosts: managers
  become: true
  serial: 1
  tasks: *remove
