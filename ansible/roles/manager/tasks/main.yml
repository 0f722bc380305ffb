---
# A manager that was installed anew must join the others, not make a second swarm.
- name: Look for a swarm
  ansible.builtin.include_role:
    name: swarmlet
    tasks_from: seed

- name: Make the swarm
  when: swarmlet_seed == ''
  run_once: true
  block:
    - name: Be sure that there is none
      ansible.builtin.assert:
        that: swarmlet_unsure == []
        quiet: true
        fail_msg: >-
          No manager that answers is in a swarm, but {{ swarmlet_unsure | join(', ') }} may be, and cannot be
          asked: start it, or take it out of the inventory.

    # If all managers of the inventory are new or reinstalled, only the workers know of the swarm.
    - name: Ask the workers whether they are in one
      ansible.builtin.command: swarmlet system info --format json
      delegate_to: "{{ item }}"
      loop: "{{ groups['workers'] | default([]) }}"
      register: manager_workers
      changed_when: false
      check_mode: false
      failed_when: false
      ignore_unreachable: true
      ignore_errors: true

    - name: Be sure that no worker is
      ansible.builtin.assert:
        that: manager_members == []
        quiet: true
        fail_msg: >-
          No manager of the inventory is in a swarm, but these hosts are: {{ manager_members | join(', ') }}.
          List a manager of their swarm under "managers", or restore its backup. To start a new swarm, first
          run "swarmlet swarm leave --force" on them.
      vars:
        manager_members: >-
          {{ manager_workers.results | default([]) | selectattr('stdout', 'defined')
             | selectattr('stdout', 'search', '"NodeID": ?"[^"]') | map(attribute='item') | list }}

    - name: Make the first manager
      # What it prints has a join token in it.
      ansible.builtin.command: >-
        swarmlet swarm init
        {{ '--data-path-port ' ~ swarmlet_data_path_port if swarmlet_data_path_port is defined else '' }}
      register: manager_init
      changed_when: true
      failed_when: false
      no_log: true

    # Its name is that of the role that looks for it.
    - name: Remember who made it # noqa: var-naming[no-role-prefix]
      ansible.builtin.set_fact:
        swarmlet_seed: "{{ inventory_hostname }}"
      when: manager_init.rc | default(1) == 0

    - name: See what became of it when that failed
      when: manager_init.rc | default(0) != 0
      block:
        # On a slow host it may have come to be after nobody waited for it any more.
        - name: Look for the swarm again
          ansible.builtin.include_role:
            name: swarmlet
            tasks_from: seed

        - name: Say why it could not be made
          ansible.builtin.fail:
            msg: "{{ manager_init.stderr }}"
          when: swarmlet_seed == ''

- name: Join the others, and label all
  ansible.builtin.include_role:
    name: swarmlet
    tasks_from: join
  vars:
    swarmlet_role: manager
