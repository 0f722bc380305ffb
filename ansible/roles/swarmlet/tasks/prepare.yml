---
# Checks all hosts, and only then puts the release on those without one. The others keep theirs: upgrade.yml
# changes releases, one node after the other.
- name: Check the host
  ansible.builtin.import_tasks: check.yml

- name: Refuse to replace another installation
  ansible.builtin.assert:
    that: swarmlet_selected != '' or not swarmlet_is_installed
    quiet: true
    fail_msg: >-
      {{ inventory_hostname }} has a Swarmlet that is not in {{ swarmlet_directory }}. Correct swarmlet_directory,
      or run upgrade.yml, which replaces that installation.
  any_errors_fatal: true

- name: Put the release on new hosts
  ansible.builtin.include_tasks: release.yml
  vars:
    swarmlet_recipients: >-
      {{ ansible_play_hosts | map('extract', hostvars) | rejectattr('swarmlet_selected')
         | map(attribute='inventory_hostname') | list }}
  when: swarmlet_selected == ''
