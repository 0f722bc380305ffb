---
# Checks all hosts, and only then puts the release on them. The steps of step.yml need it on a manager other than
# the node that restarts, so a manager that --limit leaves out gets it too, unless the run has two that answer.
- name: Check the host
  ansible.builtin.import_tasks: check.yml

- name: Find the managers that answer
  ansible.builtin.import_tasks: seed.yml

- name: Choose the hosts that get the release
  ansible.builtin.set_fact:
    swarmlet_recipients: >-
      {{ ansible_play_hosts + (swarmlet_others[:1] if swarmlet_answering | intersect(ansible_play_hosts) | length < 2 else []) }}
  vars:
    swarmlet_others: "{{ swarmlet_answering | reject('in', ansible_play_hosts) | list }}"

- name: Check a manager that this run leaves out
  ansible.builtin.include_tasks: check.yml
  loop: "{{ swarmlet_recipients | difference(ansible_play_hosts_all) }}"
  loop_control:
    loop_var: swarmlet_target
  when: inventory_hostname == ansible_play_hosts[0]

- name: Put the release on them
  ansible.builtin.import_tasks: release.yml
