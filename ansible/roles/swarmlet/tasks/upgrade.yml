---
# One node: switched to `swarmlet_release`, between the steps with which `node upgrade` guards a restart.
- name: Wait for the other managers, and drain the node
  ansible.builtin.import_tasks: step.yml
  vars:
    swarmlet_step: [begin, "{{ swarmlet_turn.node }}", "--drain={{ swarmlet_drain | bool }}"]

- name: Restart the daemon with the new release
  ansible.builtin.import_tasks: activate.yml

- name: Wait for the node and the services
  ansible.builtin.import_tasks: step.yml
  vars:
    swarmlet_step: [finish, "{{ swarmlet_turn.node }}", "{{ swarmlet_turn.version }}"]
