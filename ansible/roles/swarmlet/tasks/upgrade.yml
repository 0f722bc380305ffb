---
# One node: switched to `swarmlet_release`, between the steps with which `node upgrade` guards a restart.
- name: Wait for the other managers, and drain the node
  ansible.builtin.import_tasks: step.yml
  vars:
    swarmlet_step: [begin, "{{ swarmlet_turn.node }}", "--drain={{ swarmlet_drain | bool }}"]

- name: Choose the new release
  ansible.builtin.include_tasks: switch.yml

- name: Restart the daemon
  ansible.builtin.include_tasks: service.yml

- name: Wait for the node and the services
  ansible.builtin.import_tasks: step.yml
  vars:
    swarmlet_step: [finish, "{{ swarmlet_turn.node }}", "{{ swarmlet_turn.version }}"]

- name: Find releases that were there before the last one
  ansible.builtin.find:
    paths: "{{ swarmlet_directory }}/releases"
    file_type: directory
    excludes: ["{{ swarmlet_release }}", "{{ swarmlet_current.stat.lnk_source | basename }}"]
  register: swarmlet_old

- name: Remove them
  ansible.builtin.file:
    path: "{{ item.path }}"
    state: absent
  loop: "{{ swarmlet_old.files }}"
  loop_control:
    label: "{{ item.path | basename }}"
