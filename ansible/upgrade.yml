---
# Every node to the release of this checkout, in the order and with the safeguards of `swarmlet node upgrade`,
# whose code decides. -e swarmlet_drain=false leaves all tasks where they are, since they outlive the daemon.
# After a failure, run it again.
- name: Put the release beside the running one, and see whose turn comes when
  hosts: managers:workers
  become: true
  any_errors_fatal: true
  tasks:
    - name: Put the release on the hosts
      ansible.builtin.include_role:
        name: swarmlet
        tasks_from: distribute

    - name: Bring back the hosts whose daemon is dead
      ansible.builtin.include_role:
        name: swarmlet
        tasks_from: reinstall
      when: swarmlet_host.broken is defined

    - name: Put the nodes in order
      ansible.builtin.include_role:
        name: swarmlet
        tasks_from: turn

- name: Upgrade the nodes
  hosts: swarmlet_due
  become: true
  gather_facts: false
  serial: 1
  tasks:
    - name: Upgrade the node
      ansible.builtin.include_role:
        name: swarmlet
        tasks_from: upgrade
