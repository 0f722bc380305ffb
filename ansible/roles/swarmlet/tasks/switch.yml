---
# Makes `swarmlet_release` the one that the next start of the daemon runs.
- name: Choose the release
  ansible.builtin.file:
    src: "releases/{{ swarmlet_release }}"
    dest: "{{ swarmlet_directory }}/current"
    state: link
    # In a dry run there is nothing yet to point to.
    force: true
