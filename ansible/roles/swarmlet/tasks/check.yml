---
# Changes nothing. Sets two facts of `swarmlet_target`: `swarmlet_host`, the reports of bootstrap.sh's `check`,
# and `swarmlet_selected`, the release that the link `current` names, or "".
- name: Refuse settings that no longer exist
  ansible.builtin.assert:
    that: swarmlet_obsolete == []
    quiet: true
    fail_msg: "{{ swarmlet_obsolete | map('extract', swarmlet_removed_settings) | join(' ') }}"
  vars:
    swarmlet_obsolete: "{{ query('ansible.builtin.varnames', '^(' ~ swarmlet_removed_settings | join('|') ~ ')$') }}"
  any_errors_fatal: true

- name: Examine the host
  ansible.builtin.import_tasks: bootstrap.yml
  vars:
    swarmlet_bootstrap: [check]

- name: See which release is selected
  ansible.builtin.stat:
    path: "{{ swarmlet_target_directory }}/current"
  delegate_to: "{{ swarmlet_target }}"
  register: swarmlet_current

- name: Remember both
  ansible.builtin.set_fact:
    swarmlet_host: "{{ swarmlet_reports }}"
    swarmlet_selected: "{{ swarmlet_current.stat.lnk_target | default('') | basename }}"
  delegate_to: "{{ swarmlet_target }}"
  delegate_facts: true
