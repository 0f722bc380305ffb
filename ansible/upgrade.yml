---
# Every node to the release of this checkout, or to swarmlet_version: one after the other, workers first,
# the leader last. Each is drained, so that its tasks move before anything changes, unless it has all running
# tasks of a service. -e swarmlet_drain=false leaves all tasks where they are, since they outlive the daemon.
# After a failure, run it again.
- name: Put the release beside the running one, and see who is what
  hosts: managers:workers
  become: true
  tasks:
    - name: Put the release on the hosts
      ansible.builtin.include_role:
        name: swarmlet
        tasks_from: release

    - name: See whose turn comes when
      ansible.builtin.include_role:
        name: swarmlet
        tasks_from: turn

- name: Upgrade the workers
  hosts: swarmlet_turn_worker
  become: true
  gather_facts: false
  serial: 1
  tasks: &upgrade
    - name: Upgrade the node
      ansible.builtin.include_role:
        name: swarmlet
        tasks_from: upgrade

- name: Upgrade the managers that follow
  hosts: swarmlet_turn_manager
  become: true
  gather_facts: false
  serial: 1
  tasks: *upgrade

- name: Upgrade the manager that leads
  hosts: swarmlet_turn_leader
  become: true
  gather_facts: false
  serial: 1
  tasks: *upgrade
