---
# Starts `swarmlet_release` on a host whose daemon cannot run, as after an upgrade of its distribution.
# It does not wait for its turn: it serves nobody now, and the managers may lack a majority without it.
- name: Refuse a downgrade
  ansible.builtin.assert:
    that: swarmlet_allow_downgrade | bool or swarmlet_numbers[0] is version(swarmlet_numbers[1], '>=', version_type='pep440')
    quiet: true
    fail_msg: >-
      {{ inventory_hostname }} has version {{ swarmlet_numbers[1] }}, and would get {{ swarmlet_numbers[0] }}.
      Use a newer checkout, or set swarmlet_allow_downgrade.
  vars:
    swarmlet_numbers: >-
      {{ [swarmlet_release, swarmlet_current.stat.lnk_source | basename] | map('regex_replace', '-.*', '') | list }}

- name: Choose the new release
  ansible.builtin.include_tasks: switch.yml

- name: Set up its service
  ansible.builtin.include_tasks: service.yml

# The service may be pausing between two attempts to start.
- name: Start the daemon
  ansible.builtin.service:
    name: swarmlet
    state: restarted
