---
# Sets `swarmlet_current`, and `swarmlet_is_broken`: whether a release is installed that does not start.
- name: Look for a release that runs already
  ansible.builtin.stat:
    path: "{{ swarmlet_directory }}/current"
  register: swarmlet_current

- name: See whether it starts
  ansible.builtin.command:
    argv: ["{{ swarmlet_program }}", --version]
  register: swarmlet_started
  changed_when: false
  failed_when: false
  check_mode: false

- name: Remember it
  ansible.builtin.set_fact:
    swarmlet_is_broken: "{{ swarmlet_current.stat.exists and swarmlet_started.rc != 0 }}"
