---
# Starts `swarmlet_release` on a host whose daemon is dead, as after a failed upgrade.
# It does not wait for its turn: it serves nobody now, and the managers may lack a majority without it.
- name: Refuse a downgrade
  ansible.builtin.assert:
    that: swarmlet_allow_downgrade | bool or swarmlet_new_version is version(swarmlet_old_version, '>=', version_type='pep440')
    quiet: true
    fail_msg: >-
      {{ inventory_hostname }} has version {{ swarmlet_old_version }}, and would get {{ swarmlet_new_version }}.
      Use a newer checkout, or set swarmlet_allow_downgrade.
  vars:
    swarmlet_old_version: "{{ swarmlet_selected.partition('-')[0] or '0' }}"

- name: Start the new release
  ansible.builtin.import_tasks: activate.yml
