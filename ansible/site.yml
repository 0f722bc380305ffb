---
# From bare hosts to a swarm: ansible-playbook -i inventories/NAME site.yml
# Running it again changes nothing, and no release: that is upgrade.yml's.
- name: Install the engine and Swarmlet
  hosts: managers:workers
  become: true
  pre_tasks:
    - name: Check the hosts before anything changes, and put the release on new ones
      ansible.builtin.include_role:
        name: swarmlet
        tasks_from: prepare
  roles:
    - docker
    - swarmlet

- name: Make the swarm and its managers
  hosts: managers
  become: true
  gather_facts: false
  roles:
    - manager

- name: Add the workers
  hosts: workers
  become: true
  gather_facts: false
  roles:
    - worker
